"""One of three nodes is killed while a client looks up a result that it wrote."""

import asyncio
import time

from ..actions import Action
from ..client import WrongAnswer
from ..runner import Run
from ..slow_cluster import new_cluster

WATCHED_S = 30
PAUSE_S = 0.05


async def measure(run: Run) -> None:
    async with new_cluster(run.setup, "cluster") as cluster:
        front, _, worker = await cluster.add_nodes(0, 0, 1)
        client = cluster.client(front)
        action = Action("echo >out", outputs=["out"])
        await client.build(action)
        worker.kill()
        began = time.time()
        while time.time() < began + WATCHED_S:
            if await client.look_up(action) is None:
                raise WrongAnswer("the result of the killed node is lost")
            await asyncio.sleep(PAUSE_S)
        traffic = await cluster.bucket.traffic(began)
        last = max((request.ended for request in traffic.in_area("packs")), default=began)
        run.report(f"hits for {WATCHED_S} s", f"they read no pack from {last - began:.0f} s after the kill on", traffic)
