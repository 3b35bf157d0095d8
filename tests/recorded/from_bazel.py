"""Prints the actions of Bazel's --execution_log_json_file as a recorded build. README.md has the format."""

import json
import re
import sys
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path
from typing import Any


def spawns(log: str) -> Iterator[dict[str, Any]]:
    """The log is a series of JSON objects without separators."""
    end = 0
    while start := re.compile(r"\S").search(log, end):
        spawn, end = json.JSONDecoder().raw_decode(log, start.start())
        yield spawn


def contents(files: list[dict[str, Any]]) -> Iterator[tuple[str, str]]:
    """The names and hashes of files. Their folders do not count, because a test has its inputs among its runfiles."""
    return ((Path(file["path"]).name, file["digest"]["hash"]) for file in files if "digest" in file)


def main(log: Path) -> None:
    writers: dict[tuple[str, str], int] = {}
    executed = [spawn for spawn in spawns(log.read_text(encoding="utf-8")) if not spawn.get("cacheHit")]
    executed.sort(key=lambda spawn: datetime.fromisoformat(spawn["metrics"]["startTime"]))
    for number, spawn in enumerate(executed):
        run_ms = round(1000 * float(spawn["metrics"].get("executionWallTime", "0s").removesuffix("s")))
        needs = sorted({writers[content] for content in contents(spawn["inputs"]) if content in writers})
        print(spawn["mnemonic"], spawn["targetLabel"], min(spawn["listedOutputs"], default=""), ",".join(map(str, needs)), run_ms, sep="\t")
        writers |= dict.fromkeys(contents(spawn["actualOutputs"]), number)


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(f"usage: {sys.argv[0]} LOG")
    main(Path(sys.argv[1]))
