"""What an idle node costs in clusters of growing size."""

import asyncio
import time
from collections.abc import Sequence
from pathlib import Path

from ..node import Node
from ..runner import Run
from ..slow_cluster import new_cluster

SIZES = (6, 24, 100)
# Longer than the connections of the cluster's formation stay open.
SETTLE_S = 20
IDLE_S = 60
STARTED_AT_ONCE = 20
ESTABLISHED = "01"


async def measure(run: Run) -> None:
    async with new_cluster(run.setup, "cluster") as cluster:
        for size in sorted({run.scaled(size, least=2) for size in SIZES}):
            while lacking := size - len(cluster.running()):
                await cluster.add_nodes(*[1] * min(lacking, STARTED_AT_ONCE))
            nodes = cluster.running()
            await asyncio.sleep(SETTLE_S)
            began, cpu_before = time.time(), sum(node.cpu_s() for node in nodes)
            await asyncio.sleep(IDLE_S)
            cpu_ms = (sum(node.cpu_s() for node in nodes) - cpu_before) * 1000 / IDLE_S / size
            accepted = accepted_connections(nodes)
            traffic = await cluster.bucket.traffic(began)
            figure = f"{accepted / size:.1f} connections, {cpu_ms:.1f} ms of CPU a second, {len(traffic) / size:.0f} requests a minute"
            run.report(f"each of {size} idle nodes", figure, f"{accepted:,} connections in all; {traffic}")


def accepted_connections(nodes: Sequence[Node]) -> int:
    ports = {node.port for node in nodes}
    sockets = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
    return sum(state == ESTABLISHED and int(local.split(":")[1], 16) in ports for _, local, _, state, *_ in sockets)
