"""Calls of `run` in a cluster that still has a node of the last release."""

from pathlib import Path

import pytest

from lab.cluster import Cluster
from lab.processes import run
from lab.runners import OWN_FAILURE, Checkout
from lab.settings import BINARY

from .test_upgrade import OLD_BINARY, REFUSED_BINARY

pytestmark = pytest.mark.upgrade
BINARIES = {"old": OLD_BINARY, "new": BINARY}


@pytest.mark.parametrize("worker", BINARIES)
@pytest.mark.parametrize("leader", BINARIES)
async def test_each_client_works_through_each_node(cluster: Cluster, work: Path, leader: str, worker: str) -> None:
    fronts = {}
    for age in sorted(BINARIES, key=lambda age: age != leader):
        cluster.binary = BINARIES[age]
        fronts[age] = await cluster.add_node(0)
    cluster.binary = BINARIES[worker]
    await cluster.add_node(1)
    for front, node in fronts.items():
        for client, binary in BINARIES.items():
            checkout = Checkout(work / f"{client}-through-{front}", node.url, binary=binary)
            assert (await checkout.shell("cat file")).stdout == "1\n"


async def test_a_job_keeps_its_runner_through_nodes_of_both_releases(cluster: Cluster, work: Path) -> None:
    new = await cluster.add_node(1)
    cluster.binary = OLD_BINARY
    old = await cluster.add_node(0)
    checkout = Checkout(work / "checkout", old.url)
    await checkout.shell("touch left")
    await run(BINARY, "run", f"--server={new.url}", "--", "test", "-e", "left", cwd=checkout.folder, env=checkout.environment)


async def test_an_older_client_is_refused(cluster: Cluster, work: Path) -> None:
    checkout = Checkout(work / "checkout", (await cluster.add_node(1)).url, binary=REFUSED_BINARY)
    assert "this client is too old for run" in (await checkout.shell("true", code=OWN_FAILURE)).stderr
