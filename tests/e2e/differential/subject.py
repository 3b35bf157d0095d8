"""A subject is a tool with a small project. It is made twice, for the tool alone and for the tool with the cluster."""

import asyncio
import hashlib
import os
import signal
import subprocess
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

from lab.loopback import HOST

from .edits import Change, Edit

# What a build gave, by aspect. Both sides must give the same.
Outcome = dict[str, str]
# The aspect that every outcome has, and its values.
VERDICT, BUILT, FAILED = "verdict", "built", "failed"
SHOWN_CHARACTERS = 1500


@dataclass(frozen=True)
class Places:
    binary: Path
    clients: Path
    work: Path
    gates: Path  # Actions see this folder.


@dataclass(frozen=True)
class Remote:
    """The node and the credential of one build."""

    port: int
    token: str

    @property
    def server(self) -> str:
        return f"grpc://{HOST}:{self.port}"

    @property
    def header(self) -> str:
        return f"x-build-key={self.token}"


class Subject(ABC):
    # What `build` must count in `taken` at least once, or the comparison shows nothing.
    shortcuts: ClassVar[Sequence[str]]
    # Such a tool misses an edit that keeps the file's second, so its sources get their true times.
    compares_times: ClassVar[bool] = False

    def __init__(self, places: Places, side: str) -> None:
        self.places = places
        self.side = side
        self.folder = places.work / self.name() / side
        self.project = self.folder / "project"
        self.state = self.folder / "state"  # For the tool's own caches.
        self.taken: Counter[str] = Counter()
        self.environment = {
            "PATH": f"{self.state}:{os.environ['PATH']}",
            "HOME": str(self.state),
            "GIT_CEILING_DIRECTORIES": str(places.work),
            "RUSTUP_HOME": os.environ.get("RUSTUP_HOME", str(Path.home() / ".rustup")),
        }
        self._files: dict[str, str] = {}
        self.project.mkdir(parents=True)
        self.state.mkdir()
        (self.state / "buildbuildbuild").symlink_to(places.binary)

    @classmethod
    def name(cls) -> str:
        return cls.__name__.lower()

    @abstractmethod
    def sources(self, edit: Edit) -> dict[str, str]:
        """The text of the project's files after the edit, by path."""

    @abstractmethod
    async def build(self, edit: Edit, remote: Remote | None) -> Outcome:
        """Builds the project, alone if there is no `remote`."""

    async def close(self) -> None:  # noqa: B027
        """Stops the tool's servers."""

    def check_out(self, edit: Edit) -> None:
        """Writes only the files that change, as Git does."""
        self._log(f"\n==== {edit}: {edit.parts}\n")
        files = self.sources(edit)
        for name in self._files.keys() - files.keys():
            (self.project / name).unlink()
        for name, text in sorted(files.items() - self._files.items()):
            path = self.project / name
            path.parent.mkdir(parents=True, exist_ok=True)
            keeps_second = edit.change is Change.SAME_SECOND and name in self._files and not self.compares_times
            time_ns = path.stat().st_mtime_ns ^ 1 if keeps_second else None
            path.write_text(text)
            if time_ns:
                os.utime(path, ns=(time_ns, time_ns))
        self._files = files

    async def run(self, *command: str | Path, allowed: Sequence[int] = (0,)) -> tuple[int, str]:
        """Returns the exit code and the output of a command in the project. Raises if the code is not allowed."""
        # Linux shares processors between sessions, so compilers in their own session do not starve the nodes.
        process = await asyncio.create_subprocess_exec(
            *command,
            cwd=self.project,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        try:
            output = (await process.communicate())[0].decode(errors="replace")
        finally:
            if process.returncode is None:
                os.killpg(process.pid, signal.SIGKILL)
        code = await process.wait()
        self._log(f"$ {' '.join(map(str, command))}\n{output}")
        if code not in allowed:
            raise RuntimeError(f"{self.side}: {command[0]} exited with {code}: {output[-SHOWN_CHARACTERS:]}")
        return code, output

    async def output(self, *command: str | Path) -> str:
        return (await self.run(*command))[1].strip()

    async def connect(self, tool: str, remote: Remote, variable: str) -> None:
        """Runs the lines that `setup` prints, and keeps the variable that they export."""
        lines = await self.output("buildbuildbuild", "setup", tool, f"--server={remote.server}")
        self.environment[variable] = await self.output("bash", "-ec", f"BBB_TOKEN={remote.token}\n{lines}\nprintenv {variable}")

    def _log(self, text: str) -> None:
        with (self.folder / "log").open("a") as log:
            log.write(text)


def fingerprint(*files: Path) -> str:
    return " ".join(f"{file.name}:{hashlib.sha256(file.read_bytes()).hexdigest()[:12]}" for file in sorted(files))
