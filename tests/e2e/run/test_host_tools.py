"""Runners, saves and reused results follow an update of the worker's own tools."""

import asyncio
import itertools
from pathlib import Path

import pytest

from lab.actions import Action
from lab.cluster import Cluster
from lab.node import Node
from lab.processes import bind
from lab.runners import COLD_START, SHORT_HOLD, Checkout, until_no_runner_is_held, until_saved
from lab.tasks import wait_until

pytestmark = pytest.mark.release


@pytest.fixture
def tool(cluster: Cluster, work: Path) -> Path:
    """A program in the workers' `/usr`, which they look at every two seconds."""
    cluster.environment |= SHORT_HOLD
    (work / "bin").mkdir()
    (work / "bin/tool").write_text("#!/bin/sh\necho 9\n")
    (work / "bin/tool").chmod(0o755)
    bind(work / "bin", "/usr/local/bin")
    return work / "bin/tool"


async def update(node: Node, tool: Path) -> None:
    tool.write_text("#!/bin/sh\necho 10\n")
    await wait_until("the worker notices", lambda: "/usr/local/bin/tool has changed" in node.log(), 60)


async def test_no_runner_or_save_outlives_an_update_and_a_running_job_does(cluster: Cluster, tool: Path, work: Path, gates: Path) -> None:
    node = await cluster.add_node(2, f"--sandbox_folder={gates}")
    origin = Checkout(work / "origin", node.url)
    main, waiting, later = (origin.clone(work / name, job=name) for name in ("main", "waiting", "later"))
    cached = "test -e ~/version || tool >~/version; cat ~/version"
    assert (await until_saved(main, main.shell(cached, "--keep=~/version", "--save"))).stdout == "9\n"
    script = f"{cached}; until [ -e {gates}/updated ]; do sleep 0.$((1)); done"
    running = asyncio.create_task(waiting.shell(script, "--keep=~/version"))
    await wait_until("the call runs", lambda: node.runs("sleep 0.1"), 60)
    await update(node, tool)
    (gates / "updated").touch()
    assert (await running).stdout == "9\n"
    step = await waiting.shell(cached, "--save")
    assert step.stdout == "9\n" and "nothing was saved: the image or the worker's tools have changed" in step.stderr
    await until_no_runner_is_held(node)
    call = await later.shell(cached, "--keep=~/version")
    assert call.stdout == "10\n" and COLD_START in call.stderr, call
    assert "/usr/local/bin/tool has changed since the save" in call.stderr


async def test_no_result_of_the_old_tools_is_reused(cluster: Cluster, tool: Path) -> None:
    node = await cluster.add_node(1, "--reuse=on", "--recheck_every=0")
    client, edits = cluster.client(node), itertools.count()

    async def builds(version: bytes, is_reused: bool) -> bool:
        result = await client.build(Action("/usr/local/bin/tool >out", {"one": b"", "other": b"%d" % next(edits)}, ["out"]))
        return (await client.read(result.outputs["out"]), result.is_hit) == (version, is_reused)

    await wait_until("a result is reused", lambda: builds(b"9\n", is_reused=True), 60)
    await update(node, tool)
    await wait_until("a result of the new tool is reused", lambda: builds(b"10\n", is_reused=True), 60)
