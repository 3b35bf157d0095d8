"""A worker with an empty disk gets a toolchain: many small files and three large ones. The action reads 1 % of the small files."""

import random
import time
from dataclasses import replace

from ..actions import Action, Tree
from ..node import Node
from ..runner import Run
from ..slow_bucket import AMAZON
from ..slow_cluster import SlowCluster, new_cluster

SMALL_FILES = 20_000
FILES_PER_FOLDER = 16
LARGE_FILES = 3
LARGE_FILE_BYTES = 50_000_000


async def measure(run: Run) -> None:
    files = small_files(run.scaled(SMALL_FILES))
    large_bytes = run.scaled(LARGE_FILE_BYTES)
    toolchain = Tree(files | {f"bin/tool{number}": random.Random(number).randbytes(large_bytes) for number in range(LARGE_FILES)})
    paths = " ".join(list(files)[::100])

    async def execute(cluster: SlowCluster, front: Node, worker: Node, case: str) -> None:
        action = Action(f"cd tools && cat {paths} >../out # {case}", {"tools": toolchain}, ["out"])
        client = cluster.client(front)
        await client.upload(action.blobs.values())
        began = time.time()
        result = await client.execute(action)
        traffic = (await cluster.bucket.traffic(began)).between(began, result.command_began)
        peer_bytes = await worker.peer_bytes()
        run.report(
            f"until the command starts: {len(files):,} input files, {case}",
            f"{result.command_began - began:.1f} s, {len(traffic):,} requests",
            f"{traffic.read_bytes() / 1e6:.0f} MB from the bucket, {peer_bytes / 1e6:.0f} MB from peers; {traffic}",
        )

    async with new_cluster(run.setup, "cluster") as cluster:
        [front] = await cluster.add_nodes(0)
        # The bucket is slow during the upload too, because its latency decides the size of the packs.
        await cluster.client(front).upload(toolchain.blobs.values())
        [worker] = await cluster.add_nodes(4)
        await execute(cluster, front, worker, "from a peer")
        for case, latency in [("from the bucket", AMAZON), ("1 % of requests take 500 ms", replace(AMAZON, stalled_share=0.01))]:
            await cluster.stop_all()
            await cluster.bucket.set_latency(latency)
            [worker] = await cluster.add_nodes(4)
            await execute(cluster, worker, worker, case)


def small_files(count: int) -> dict[str, bytes]:
    """Files of 0.2 to 4 kB, in folders three levels deep. Files that follow each other are in different folders."""
    generator = random.Random(7)
    folders = max(1, count // FILES_PER_FOLDER)
    files = {}
    for number in range(count):
        folder = number % folders
        files[f"d{folder // 200}/d{folder // 20 % 10}/d{folder % 20}/f{number}"] = generator.randbytes(generator.randrange(200, 4000))
    return files
