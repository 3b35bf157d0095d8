"""Builds the programs, installs the tools that the marks name, and says what the machine lacks."""

import os
import shutil
import subprocess
from dataclasses import dataclass
from functools import cache

import pytest

from lab.loopback import CHECKOUT

PROGRAMS = ("buildbuildbuild", "bbb", "s3-proxy", "ledger", "front", "stopwatch")
# The exit code of scripts/setup-clients if the machine lacks something.
LACKING = 77


@dataclass(frozen=True)
class Problem:
    reason: str
    may_skip: bool


def build_programs() -> None:
    """Makes the debug builds that neither BBB_BINARY nor BBB_TRIAL replaces."""
    names = [*(() if "BBB_BINARY" in os.environ else PROGRAMS[:1]), *(() if "BBB_TRIAL" in os.environ else PROGRAMS[1:])]
    if names and subprocess.run(["cargo", "build", "--workspace", "--locked", *(f"--bin={it}" for it in names)], cwd=CHECKOUT).returncode:
        pytest.exit("the build failed", returncode=1)


def meet(item: pytest.Item) -> Problem | None:
    for mark in item.iter_markers("program"):
        if not shutil.which(mark.args[0]):
            return Problem(f"needs {mark.args[0]} on the PATH", may_skip=True)
    if not _has_namespaces():
        return _lacks("needs user namespaces")
    if item.get_closest_marker("root") and os.geteuid() != 0:
        return _lacks("needs root")
    if item.get_closest_marker("tap") and not os.access("/dev/net/tun", os.W_OK):
        return _lacks("needs access to /dev/net/tun")
    tools = ["basics", *(name for mark in item.iter_markers("tools") for name in mark.args)]
    return next(filter(None, map(_install, tools)), None)


@cache
def _install(tool: str) -> Problem | None:
    # With a list of skips, the script changes the machine only under CI.
    environment = os.environ | {"BBB_SKIPS": os.devnull}
    done = subprocess.run([CHECKOUT / "scripts/setup-clients", tool], env=environment, input="", capture_output=True, text=True)
    if done.returncode == LACKING:
        return _lacks(done.stderr.splitlines()[-1])
    return Problem(done.stderr, may_skip=False) if done.returncode else None


@cache
def _has_namespaces() -> bool:
    trial = ["unshare", "--user", "--map-root-user", "--mount", "--pid", "--fork", "--mount-proc", "true"]
    return subprocess.run(trial, capture_output=True).returncode == 0


def _lacks(reason: str) -> Problem:
    return Problem(reason, may_skip=not os.environ.get("CI"))
