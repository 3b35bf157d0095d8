"""A script that runs, with the processes that it leaves in the background."""

import fcntl
import os
import re
import signal
import subprocess
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from lab.shell import stopping_at_failure
from lab.tasks import wait_for

TIMEOUT_S = 300
TAIL_CHARACTERS = 3000


class Failed(Exception):
    """A command has failed."""


class Job:
    def __init__(self, script: str, folder: Path, environment: Mapping[str, str], log: Path) -> None:
        self._script = script
        self._log = log
        with log.open("w") as output:
            # The lock lasts until the last process that has inherited this file ends.
            fcntl.flock(output, fcntl.LOCK_EX)
            command = ["bash", "-c", stopping_at_failure(script)]
            self._shell = subprocess.Popen(
                command, cwd=folder, env=environment, stdin=subprocess.DEVNULL, stdout=output, stderr=output, process_group=0
            )

    @property
    def output(self) -> str:
        return self._log.read_text(errors="replace")

    def wait(self) -> str:
        """Returns the output once the last command has ended."""
        if code := self._shell.wait(TIMEOUT_S):
            raise self._failure(f"exited with {code}")
        return self.output

    def expect(self, pattern: str) -> re.Match[str]:
        """Waits until the output has this regular expression."""

        def search() -> re.Match[str] | None:
            had_ended = self._has_ended()
            found = re.search(pattern, self.output)
            if had_ended and not found:
                raise self._failure(f"ended without printing '{pattern}'")
            return found

        return wait_for(f"{self._log} has '{pattern}'", search)

    def stop(self) -> None:
        if not self._has_ended():
            with suppress(ProcessLookupError):
                os.killpg(self._shell.pid, signal.SIGTERM)
            wait_for(f"'{self._script}' has ended", self._has_ended)

    def _has_ended(self) -> bool:
        with self._log.open() as log, suppress(BlockingIOError):
            fcntl.flock(log, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return self._shell.poll() is not None
        return False

    def _failure(self, what: str) -> Failed:
        return Failed(f"{self._script.strip()}\n{what}; {self._log} ends:\n{self.output[-TAIL_CHARACTERS:]}")
