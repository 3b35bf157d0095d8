"""Copies a file. Like the launcher of rules_js, it enters Bazel's output folder once, at its start. Arguments: FOLDER @FILE."""

import json
import os
import sys
from pathlib import Path

root = Path.cwd()
os.chdir(sys.argv[1])


def copy(source: str, output: str) -> None:
    """Skips a source that it cannot find, as a compiler does that is given a pattern."""
    if Path(source).exists():
        Path("unfinished").write_bytes(Path(source).read_bytes())
        Path("unfinished").rename(output)


if sys.argv[2] == "--persistent_worker":
    for line in sys.stdin:
        copy(*json.loads(line)["arguments"])
        print(json.dumps({"exitCode": 0}), flush=True)
else:
    copy(*(root / sys.argv[2].removeprefix("@")).read_text().splitlines())
