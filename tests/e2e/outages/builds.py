"""Bazel builds of chains of genrules. The second level waits at a gate, so that a fault always hits a running build."""

import os
import re
import signal
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from lab.reference.servers import until

CHAINS = 6
LEVELS = 5
TIMEOUT_S = 400
RAN_AGAIN = "ran again"


class Build:
    """A package that no other build shares an action with. Builds that run at the same time need different Bazel servers."""

    def __init__(self, name: str, server: str = "first", step: str = "sleep 1") -> None:
        """Each command but those at the gate begins with `step`."""
        self.gate = Path(os.environ["GATES"], name)
        self._name = name
        self._server = server
        self._workspace = Path(os.environ["BBB_WORK"], server)
        self._log = self._workspace.with_name(f"{name}.log")
        self._source = os.urandom(100_000)
        at_gate = f"[ ! -e {self.gate}.reached ] || echo {RAN_AGAIN}; until [ -e {self.gate} ]; do sleep 0.5; done"
        rules = []
        for level in range(LEVELS):
            wait = at_gate if level == 1 else step
            for chain in range(CHAINS):
                out, source = f"{chain}-{level}", f"{chain}-{level - 1}" if level else "source"
                rules.append(f'genrule(name="make{out}", srcs=["{source}"], outs=["{out}"], cmd="{wait}; (cat $<; echo {out}) >$@")')
        (self._workspace / name).mkdir(parents=True)
        (self._workspace / "MODULE.bazel").touch()
        (self._workspace / name / "source").write_bytes(self._source)
        (self._workspace / name / "BUILD").write_text("\n".join(rules))

    @contextmanager
    def running(self, flags: Sequence[str], levels: int = LEVELS) -> Iterator[None]:
        """Starts a clean build."""
        assert self._bazel("clean").wait(TIMEOUT_S) == 0, self.log()
        self._levels = levels
        targets = [f"//{self._name}:{chain}-{levels - 1}" for chain in range(CHAINS)]
        self._process = self._bazel("build", f"--jobs={CHAINS}", f"--local_resources=cpu={CHAINS}", *flags, *targets)
        try:
            yield
        finally:
            if self.is_running():
                # After a kill of its client, Bazel's server would go on with the build.
                os.killpg(self._process.pid, signal.SIGINT)
                self._process.wait(TIMEOUT_S)

    def finish(self) -> float:
        """Opens the gate, waits for success and compares all outputs. Returns the seconds that this took."""
        began = time.monotonic()
        self.gate.touch()
        assert self._process.wait(TIMEOUT_S) == 0, self.log()
        for chain in range(CHAINS):
            expected = self._source
            for level in range(self._levels):
                expected += f"{chain}-{level}\n".encode()
                assert [file.read_bytes() == expected for file in self._outputs(f"{chain}-{level}")] == [True]
        return time.monotonic() - began

    def run(self, flags: Sequence[str], levels: int = LEVELS) -> float:
        with self.running(flags, levels):
            return self.finish()

    def is_running(self) -> bool:
        return self._process.poll() is None

    def is_at_gate(self) -> bool:
        assert self.is_running(), self.log()
        return len(self._outputs("*-0")) == CHAINS

    def wait_at_gate(self) -> None:
        """Waits until a command of each chain runs at the gate. One that starts there later says so in the log."""

        def waiting() -> set[str]:
            commands = subprocess.run(["pgrep", "-af", f"{self.gate}.reached"], capture_output=True, text=True).stdout
            return set(re.findall(r"echo (\d+-1)", commands))

        until("all chains wait at the gate", lambda: self.is_at_gate() and len(waiting()) == CHAINS)
        Path(f"{self.gate}.reached").touch()

    def has_failed(self) -> bool:
        return self._process.wait(TIMEOUT_S) != 0

    def interrupt(self) -> None:
        os.killpg(self._process.pid, signal.SIGINT)
        assert self.has_failed()

    def hits(self) -> int:
        return sum(map(int, re.findall(r"(\d+) remote cache hit", self.log())))

    def log(self) -> str:
        """The output of the last command. The file has that of all."""
        return self._log.read_text().rpartition("\f")[2]

    def _outputs(self, pattern: str) -> list[Path]:
        return list(self._workspace.parent.glob(f"bases/*-{self._server}/execroot/_main/bazel-out/*/bin/{self._name}/{pattern}"))

    def _bazel(self, *words: str) -> subprocess.Popen[bytes]:
        command = ["env", f"bazel_base={self._server}", "bazel", *words, "--color=no", "--curses=no", "--show_timestamps"]
        with self._log.open("a") as log:
            print("\f", file=log, flush=True)
            return subprocess.Popen(command, cwd=self._workspace, stdout=log, stderr=log, process_group=0)
