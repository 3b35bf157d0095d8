"""Calls of `run` in a cluster that still has a node of an earlier release."""

from pathlib import Path

import pytest

from lab.cluster import Cluster
from lab.runners import OWN_FAILURE, Checkout
from lab.settings import BINARY

from .test_upgrade import OLD_BINARY

pytestmark = [pytest.mark.upgrade, pytest.mark.warns]


@pytest.mark.parametrize("leader", ["old", "new"])
async def test_no_old_node_runs_a_call_as_an_action(cluster: Cluster, work: Path, leader: str) -> None:
    nodes = {}
    for age in sorted(["old", "new"], key=lambda age: age != leader):
        cluster.binary = OLD_BINARY if age == "old" else BINARY
        nodes[age] = await cluster.add_node(1)
    for age, node in nodes.items():
        checkout = Checkout(work / age, node.url)
        for calls in (1, 2):
            works = leader == age == "new"
            ended = await checkout.shell("echo ran >>~/log; cat ~/log", code=0 if works else OWN_FAILURE)
            assert ended.stdout == "ran\n" * calls * works
