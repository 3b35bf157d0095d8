"""Lets a stopped run go on where it was. The file BBB_PASSES lists the tests that have passed."""

import os
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest


def record(item: pytest.Item, reports: Sequence[pytest.TestReport]) -> None:
    if (path := os.environ.get("BBB_PASSES")) and reports and all(report.passed for report in reports):
        with open(path, "a") as passes:
            print(item.nodeid, file=passes)


def finished(items: Sequence[pytest.Item], session_of: Callable[[pytest.Item], Path]) -> set[pytest.Item]:
    """The tests of the sessions in which all have passed, because those of one session may depend on each other."""
    path = Path(os.environ.get("BBB_PASSES") or os.devnull)
    passed = set(path.read_text().splitlines() if path.exists() else [])
    unfinished = {session_of(item) for item in items if item.nodeid not in passed}
    return {item for item in items if session_of(item) not in unfinished}
