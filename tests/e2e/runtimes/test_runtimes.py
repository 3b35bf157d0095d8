"""A script gives the same output in an action, with the sandbox's default settings, as in a plain folder."""

# mypy: allow-untyped-decorators

import asyncio
import subprocess
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab.actions import Action
from lab.node import Node
from lab.outcome import execute
from lab.processes import bind
from lab.settings import BINARY, CLIENTS

RUNTIMES = tomllib.loads(Path(__file__).with_name("runtimes.toml").read_text())
TIMEOUT_S = 600


@pytest.fixture(scope="module")
def node(work: Path) -> Iterator[Node]:
    # Actions see /opt without a flag.
    bind(CLIENTS, "/opt")
    node = Node(BINARY, work / "node", 1, [], "true")
    try:
        asyncio.run(node.start([]))
        yield node
    finally:
        asyncio.run(node.stop())


@pytest.mark.parametrize("name", RUNTIMES)
def test_an_action_equals_a_plain_run(name: str, node: Node, tmp_path: Path) -> None:
    files = {path: text.encode() for path, text in RUNTIMES[name].items() if path != "script"}
    script = f"set -e; export PATH=/opt/{name}/bin:/usr/bin:/bin\n{RUNTIMES[name]['script']}"
    for path, content in files.items():
        (tmp_path / path).write_bytes(content)
    # HOME keeps the tools out of the user's folder. The action has no such variable, like a compile of Bazel.
    plain = subprocess.run(script, shell=True, cwd=tmp_path, env={"HOME": str(tmp_path)}, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert (plain.returncode, plain.stdout) == (0, "5050\n"), plain.stderr
    remote = execute(node.port, Action(script, files, timeout_s=TIMEOUT_S))
    assert (remote.exit_code, remote.stdout, remote.message) == (0, plain.stdout, ""), remote.stderr
