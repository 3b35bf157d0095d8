"""Runs programs for a test: to their end, or as servers."""

import asyncio
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryFile

from .tasks import POLL_INTERVAL_S

TAIL_CHARACTERS = 3000

Word = str | Path


@dataclass(frozen=True)
class Finished:
    code: int
    stdout: str
    stderr: str

    @property
    def output(self) -> str:
        return self.stdout + self.stderr


async def run(*command: Word, code: int | None = 0, cwd: Path | None = None, env: Mapping[str, str] | None = None) -> Finished:
    """The program must exit with `code`, unless that is `None`. If the task is cancelled, the program is killed."""
    # asyncio's own subprocesses can hang the end of a loop that cancels their start.
    with TemporaryFile("w+", errors="replace") as stdout, TemporaryFile("w+", errors="replace") as stderr:
        with subprocess.Popen(command, cwd=cwd, env=env, stdin=subprocess.DEVNULL, stdout=stdout, stderr=stderr) as process:
            try:
                while process.poll() is None:
                    await asyncio.sleep(POLL_INTERVAL_S)
            finally:
                process.kill()
        stdout.seek(0)
        stderr.seek(0)
        finished = Finished(process.returncode, stdout.read(), stderr.read())
    assert code in (None, finished.code), f"{' '.join(map(str, command))}\n{finished.output[-TAIL_CHARACTERS:]}"
    return finished


@contextmanager
def serving(log: Path, *command: Word, env: Mapping[str, str] | None = None) -> Iterator[subprocess.Popen[bytes]]:
    """Runs a server for the time of the block."""
    log.parent.mkdir(parents=True, exist_ok=True)
    with log.open("ab") as output, subprocess.Popen(command, env=env, stdin=subprocess.DEVNULL, stdout=output, stderr=output) as process:
        try:
            yield process
        finally:
            process.kill()


def mount_tmpfs(folder: Path, size: str = "50%") -> Path:
    """The mount ends with the test's namespace."""
    folder.mkdir(parents=True, exist_ok=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size}", "test", folder], check=True)
    return folder


def bind(source: Path, target: str) -> None:
    """Shows a file or folder in place of one of the system, within the test's namespace."""
    subprocess.run(["mount", "--bind", source, target], check=True)


def is_running(pattern: str) -> bool:
    """Whether the command line of a process matches."""
    return subprocess.run(["pgrep", "-f", "--", pattern], stdout=subprocess.DEVNULL).returncode == 0
