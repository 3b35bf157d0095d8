"""The operator's and a developer's shells, and the builds that the developer runs meanwhile."""

import os
import subprocess
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from lab.bazel import Bazel
from lab.tasks import wait_for

CHAINS = 4
LEVELS = 3


class Shell:
    """A person with an empty home, which is also the current folder."""

    def __init__(self, home: Path, variables: Mapping[str, str] | None = None) -> None:
        home.mkdir()
        self.home = home
        self.environment = {"PATH": os.environ["PATH"], "HOME": str(home), "USER": home.name, **(variables or {})}

    def run(self, script: str, code: int = 0, typed: str = "") -> str:
        """Returns the output with the errors."""
        command = ["bash", "-ec", f"exec 2>&1\n{script}"]
        done = subprocess.run(command, cwd=self.home, env=self.environment, input=typed, stdout=subprocess.PIPE, text=True, timeout=600)
        print(f"$ {script.strip()}\n{done.stdout}")
        assert done.returncode == code, done.stdout
        return done.stdout


class Builds:
    """Builds that no cache has, with only the flags of the person's own files."""

    def __init__(self, person: Shell) -> None:
        self.workspace = person.home / "workspace"
        self.workspace.mkdir()
        (self.workspace / "MODULE.bazel").touch()
        rules = (
            f'genrule(name="make{chain}-{level}", srcs=["{f"{chain}-{level - 1}" if level else "source"}"], outs=["{chain}-{level}"],'
            f' cmd="sleep 1; (cat $<; echo {chain}) >$@")'
            for chain in range(CHAINS)
            for level in range(LEVELS)
        )
        (self.workspace / "BUILD").write_text("\n".join(rules))
        self.bazel = Bazel(9, self.workspace)
        self.bazel.command.remove("--nohome_rc")
        self.bazel.environment |= person.environment
        self._passed = 0
        self._failure: BaseException | None = None

    def run(self) -> str:
        source = os.urandom(100_000)
        (self.workspace / "source").write_bytes(source)
        log = self.bazel.run("build", "//...").stderr
        assert f" {CHAINS * LEVELS} remote." in log or "remote cache hit" in log, log
        for chain in range(CHAINS):
            output = next(self.workspace.parent.glob(f"workspace-output/execroot/_main/bazel-out/*/bin/{chain}-{LEVELS - 1}"))
            assert output.read_bytes() == source + f"{chain}\n".encode() * LEVELS
        return log

    @contextmanager
    def repeating(self) -> Iterator[None]:
        """One build follows the other, and none may fail."""
        stop = threading.Event()

        def repeat() -> None:
            try:
                while not stop.is_set():
                    self.run()
                    self._passed += 1
            except BaseException as failure:
                self._failure = failure

        thread = threading.Thread(target=repeat)
        thread.start()
        try:
            self.wait_for_next()
            yield
        finally:
            stop.set()
            thread.join()
        assert self._failure is None, self._failure
        print(f"{self._passed} builds have passed")

    def wait_for_next(self) -> None:
        """Waits until the running build and a whole further one have passed."""
        aim = self._passed + 2
        wait_for("two builds pass", lambda: self._failure or self._passed >= aim)
        assert self._failure is None, self._failure
