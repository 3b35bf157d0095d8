from pathlib import Path

import pytest

from lab.actions import Action
from lab.buckets import Proxy
from lab.cluster import Cluster

from .machines import Machine, output, printing, until_missed

pytestmark = [pytest.mark.release, pytest.mark.alone, pytest.mark.tools("garage")]


@pytest.fixture
def bucket(proxy: Proxy) -> Proxy:
    proxy.inject("latency_ms=200")
    return proxy


async def test_22_nodes_with_a_slow_bucket_follow_an_update(cluster: Cluster, work: Path) -> None:
    machines = [Machine(work / name) for name in ("first", "second")]
    for machine in machines:
        machine.install("/usr/bin/our-cc", printing("old"))
        await cluster.add_nodes(*[1] * 11, prelude=machine.prelude)
    clients = [cluster.client(node) for node in cluster.nodes]
    action = Action("our-cc >out", outputs=["out"])
    assert await output(clients[0], action) == ("old", False)

    machines[0].install("/usr/bin/our-cc", printing("new"))
    on_updated = Action("our-cc >out", outputs=["out"], platform={"worker-name": cluster.nodes[0].name})
    assert await output(clients[0], on_updated) == ("new", False)
    for client in clients:
        assert await output(client, action) == ("old", True)

    machines[1].install("/usr/bin/our-cc", printing("new"))
    for client in clients:
        await until_missed(client, action)
    assert await output(clients[-1], action) == ("new", False)
    assert await output(clients[-1], on_updated) == ("new", True)
