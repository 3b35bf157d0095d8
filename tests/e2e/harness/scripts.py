"""A file `NAME/suite` is one test. Each of its lines `# mark: NAME ARGUMENT...` gives that test a mark."""

import os
import re
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

CLEANUP_TIMEOUT_S = 45


class Script(pytest.File):
    def collect(self) -> Iterator[pytest.Function]:
        def test(work: Path) -> None:
            run(self.path, work)

        for name, *arguments in map(str.split, re.findall(r"(?m)^# mark: (.*)", self.path.read_text())):
            self.add_marker(getattr(pytest.mark, name)(*arguments))
        yield pytest.Function.from_parent(self, name=self.path.parent.name, callobj=test)


def run(script: Path, work: Path) -> None:
    skips = work.with_suffix(".skips")
    skips.write_text("")
    with subprocess.Popen([script], env=os.environ | {"BBB_SKIPS": str(skips)}, stdin=subprocess.DEVNULL, process_group=0) as process:
        try:
            process.wait()
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGTERM)
                try:
                    process.wait(CLEANUP_TIMEOUT_S)
                except subprocess.TimeoutExpired:
                    os.killpg(process.pid, signal.SIGKILL)
    if process.returncode != 0:
        pytest.fail(f"see the lines with 'NOT OK' in its output, and the logs in {work}", pytrace=False)
    if skipped := [": ".join(line.split("\t")) for line in skips.read_text().splitlines()]:
        pytest.skip(f"{'; '.join(skipped)}. The other checks have passed")
