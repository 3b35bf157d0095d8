"""Keeps tests that need the processors apart, across pytest's workers."""

import fcntl
import os
import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path

import pytest

from lab.settings import RUNS

# Linux shares the processors between sessions first (sched(7), autogroups), and each action and Bazel server is a session.
# So a session with a higher priority keeps its nodes on time beside any number of compilers, its own included.
PRIORITY = -15


def runs_alone(item: pytest.Item) -> bool:
    return bool(item.get_closest_marker("alone") or item.get_closest_marker("punctual") and not _can_prefer())


def prefer_session_of(item: pytest.Item) -> None:
    """Call it in the session of the test."""
    if item.get_closest_marker("punctual") and _can_prefer():
        Path("/proc/self/autogroup").write_text(str(PRIORITY))


@contextmanager
def turn_of(item: pytest.Item) -> Iterator[None]:
    RUNS.mkdir(parents=True, exist_ok=True)
    with (RUNS / "turns.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX if runs_alone(item) else fcntl.LOCK_SH)
        try:
            yield
        finally:
            # A child process may still have the file open.
            fcntl.flock(lock, fcntl.LOCK_UN)


@cache
def _can_prefer() -> bool:
    """Needs root, and autogroups apply only in the root cgroup for processors."""
    switch = Path("/proc/sys/kernel/sched_autogroup_enabled")
    is_in_cgroup = re.search(r"(?m)^(0:|\d+:([a-z,]*,)?cpu(,[a-z,]*)?):/.", Path("/proc/self/cgroup").read_text())
    if os.geteuid() != 0 or is_in_cgroup or not switch.exists() or switch.read_text() != "1\n":
        return False
    return subprocess.run(f"echo {PRIORITY} >/proc/self/autogroup", shell=True, start_new_session=True, capture_output=True).returncode == 0
