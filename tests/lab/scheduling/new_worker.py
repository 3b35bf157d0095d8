"""The first action of a new worker, whose pool has been using a toolchain."""

import time

from ..actions import Action, Tree
from ..bucket.cold_worker import small_files
from ..node import Node
from ..runner import Run
from ..slow_cluster import SlowCluster, new_cluster
from ..tasks import wait_until

FILES = 20_000
LOADED = "Loaded inputs that many actions have"
LOAD_TIMEOUT_S = 120


async def measure(run: Run) -> None:
    toolchain = Tree(small_files(run.scaled(FILES, least=1000)))

    async def time_to_start(cluster: SlowCluster, front: Node, name: str) -> float:
        action = Action("true", {"tools": toolchain, "source": name.encode()})
        client = cluster.client(front)
        await client.upload(action.blobs.values())
        began = time.time()
        return (await client.execute(action)).command_began - began

    async with new_cluster(run.setup, "cluster") as cluster:
        front, first = await cluster.add_nodes(0, 1)
        await cluster.client(front).upload(toolchain.blobs.values())
        for case in ["the pool's first worker, its first action", "its second action"]:
            run.report(case, f"starts after {await time_to_start(cluster, front, case):.2f} s", "")
        await first.stop()
        began = time.time()
        (new,) = await cluster.add_nodes(1)

        async def has_loaded() -> bool:
            return LOADED in new.log()

        await wait_until("the new worker has loaded the toolchain", has_loaded, LOAD_TIMEOUT_S)
        details = f"it had loaded the toolchain {time.time() - began:.1f} s after its start"
        run.report("the first action of a new worker", f"starts after {await time_to_start(cluster, front, 'new'):.2f} s", details)
