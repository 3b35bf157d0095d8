"""Calls of `run` in a cluster that still has a node of the last release."""

from pathlib import Path

import pytest

from lab.cluster import Cluster
from lab.runners import OWN_FAILURE, Checkout
from lab.settings import BINARY

from .test_upgrade import OLD_BINARY

pytestmark = pytest.mark.upgrade
BINARIES = {"old": OLD_BINARY, "new": BINARY}


@pytest.mark.parametrize("worker", BINARIES)
@pytest.mark.parametrize("leader", BINARIES)
async def test_an_old_client_works_through_each_node_and_a_new_one_needs_new_nodes(
    cluster: Cluster, work: Path, leader: str, worker: str
) -> None:
    fronts = {}
    for age in sorted(BINARIES, key=lambda age: age != leader):
        cluster.binary = BINARIES[age]
        fronts[age] = await cluster.add_node(0)
    cluster.binary = BINARIES[worker]
    await cluster.add_node(1)
    for front, node in fronts.items():
        for client, binary in BINARIES.items():
            checkout = Checkout(work / f"{client}-through-{front}", node.url, binary=binary)
            works = client == "old" or front == worker == "new"
            ended = await checkout.shell("cat file", code=0 if works else OWN_FAILURE)
            assert ended.stdout == ("1\n" if works else "")
