"""Prints the counts that the suite `bucket_counts` checks, one "NAME NUMBER" a line. Arguments: BINARY FOLDER.

The requests behind each count go to standard error.
"""

import asyncio
import random
import sys
import time
from pathlib import Path

from .. import tasks
from ..actions import Action, Tree
from ..cluster import Cluster, Setup, new_cluster
from ..node import Node
from ..traffic import Traffic
from .chain import build_chain
from .cold_worker import small_files

CHAIN_LENGTH = 5
SMALL_FILES = 2000
LARGE_BLOB_BYTES = 12_000_000
# BATCH_INTERVAL of the crate bbb-bucket-packs.
SPOT_CHECK_INTERVAL_S = 30


async def main(setup: Setup) -> None:
    async with asyncio.TaskGroup() as clusters:
        clusters.create_task(write_through(setup))
        clusters.create_task(write_back(setup))


async def write_through(setup: Setup) -> None:
    files = small_files(SMALL_FILES)
    tree = Tree(files)
    async with new_cluster(setup, "write_through") as cluster:
        front, second, third = await cluster.add_nodes(0, 1, 1)
        await count_chain(cluster, front)
        await count_changed_blob(cluster, second, third)
        await count_find_missing(cluster, front, tree, "unknown")
        await cluster.client(front).upload(tree.blobs.values())
        await count_find_missing(cluster, second, tree, "uploaded")
        async with cluster.bucket.without_latency():
            await cluster.stop_all()
            await cluster.start([front])
        await count_find_missing(cluster, front, tree, "restarted")
        await count_cold_worker(cluster, tree)
    report("small_blobs", len(tree.blobs))
    report("small_file_bytes", sum(map(len, files.values())))


async def write_back(setup: Setup) -> None:
    async with new_cluster(setup, "write_back", "--write_back") as cluster:
        front, second, _ = await cluster.add_nodes(0, 1, 1)
        report("write_back_executed", sum(not result.is_hit for result in await build_chain(cluster.client(front), CHAIN_LENGTH)))
        report("write_back_hits", sum(result.is_hit for result in await build_chain(cluster.client(second), CHAIN_LENGTH)))


async def count_chain(cluster: Cluster, node: Node) -> None:
    began = time.time()
    results = await build_chain(cluster.client(node), CHAIN_LENGTH)
    traffic = await cluster.bucket.traffic(began)
    report("chain_executed", sum(not result.is_hit for result in results))
    report_requests("chain_pack_puts", traffic.of_kind("PUT").in_area("packs"))
    report_requests("chain_heads", without_spot_checks(traffic, began).of_kind("HEAD").of_cache())

    hits_began = time.time()
    results = await build_chain(cluster.client(node), CHAIN_LENGTH)
    report("chain_hits", sum(result.is_hit for result in results))
    traffic = without_spot_checks(await cluster.bucket.traffic(hits_began), began)
    # Nodes renew their registrations in `state` on a timer.
    report_requests("chain_hit_requests", traffic.of_cache().outside("state"))


def without_spot_checks(traffic: Traffic, first_lookup: float) -> Traffic:
    """Leaves out the one HEAD of a pack that each node sends on a timer, in each interval after its first lookup."""
    last_check: dict[str, float] = {}
    checks = set()
    for request in traffic.of_kind("HEAD").in_area("packs"):
        if request.began >= last_check.get(request.node, first_lookup) + SPOT_CHECK_INTERVAL_S:
            last_check[request.node] = request.began
            checks.add(request)
    return Traffic(request for request in traffic if request not in checks)


async def count_changed_blob(cluster: Cluster, first_node: Node, second_node: Node) -> None:
    original = random.Random(1).randbytes(LARGE_BLOB_BYTES)
    # An insertion, which also shifts all bytes after it.
    changed = original[:5_000_000] + b"a small change" + original[5_000_000:]
    for name, node, data in [("original", first_node, original), ("changed", second_node, changed)]:
        before = await cluster.bucket.stored_bytes()
        await cluster.client(node).write(data)
        report(f"{name}_blob_stored_bytes", await cluster.bucket.stored_bytes() - before)


async def count_find_missing(cluster: Cluster, node: Node, tree: Tree, name: str) -> None:
    began = time.time()
    report(f"{name}_missing", len(await cluster.client(node).find_missing(tree.blobs)))
    report_requests(f"{name}_requests", (await cluster.bucket.traffic(began)).of_cache())


async def count_cold_worker(cluster: Cluster, tree: Tree) -> None:
    await cluster.stop_all()
    [worker] = await cluster.add_nodes(1)
    client = cluster.client(worker)
    began = time.time()
    result = await client.build(Action("find in -type f -exec cat {} + | wc -c >out", {"in": tree}, ["out"]))
    gets = (await cluster.bucket.traffic(began)).of_cache().of_kind("GET")
    report_requests("cold_gets", gets)
    report("cold_fetched_bytes", gets.read_bytes())
    report("cold_input_bytes", int(await client.read(result.outputs["out"])))


def report(name: str, count: int) -> None:
    print(name, count, flush=True)


def report_requests(name: str, traffic: Traffic) -> None:
    report(name, len(traffic))
    print(f"{name}: {traffic}", file=sys.stderr)


if __name__ == "__main__":
    binary, folder = sys.argv[1:]
    tasks.run(main(Setup(Path(binary).resolve(), bucket_format=2, folder=Path(folder).resolve())))
