# mypy: allow-untyped-decorators

import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from lab.balancer import balancer
from lab.buckets import S3Server, s3_server
from lab.cluster import Cluster
from lab.network import LAN, Network
from lab.processes import serving
from lab.tasks import wait_until

from .site import SLOTS, Site

# Where the clients, the balancer and the bucket are.
DESK = "10.0.0.100"
# Large frames keep the switch from being the bottleneck.
LARGE_FRAMES = ("ip", "link", "set", "eth0", "mtu", "60000")


@pytest.fixture
def bucket(network: Network, work: Path) -> Iterator[S3Server]:
    network.tell(f"here {LAN} {DESK}/24")
    subprocess.run(LARGE_FRAMES, check=True)
    with s3_server("garage", work / "s3", DESK) as server:
        yield server


@pytest.fixture
async def site(cluster: Cluster, network: Network, work: Path) -> AsyncIterator[Site]:
    """Three nodes behind a balancer, and a fourth that has not started."""
    cluster.flags.append("--allow_anyone")
    nodes = [cluster.new_node(SLOTS, ["--memory=64MiB", "--drain_timeout=120s"], host=network.host(number)) for number in (1, 2, 3, 4)]
    for node in nodes:
        subprocess.run(node.host.command(*LARGE_FRAMES), check=True)
    await cluster.start(nodes[:3])
    (work / "runs").touch()
    with balancer(work, nodes) as front, serving(work / "runs.log", sys.executable, Path(__file__).with_name("runs.py"), work / "runs"):
        await wait_until("the balancer sees the nodes", lambda: len(front.healthy()) == 3, 10)
        yield Site(cluster, network, front, work, nodes[:3], spare=nodes[3])
