# mypy: allow-untyped-decorators

import contextlib
import os
import subprocess
from pathlib import Path

import pytest

from lab.balancer import balancer
from lab.buckets import Folder
from lab.cluster import Cluster, agree
from lab.processes import mount_tmpfs, serving
from lab.settings import rounds
from lab.tasks import wait_until

from .builds import building, progresses, restart


@pytest.mark.parametrize("is_balanced", [False, True], ids=["direct", "balanced"])
@pytest.mark.parametrize("slots", [[4], [2, 2, 2]], ids=["single", "cluster"])
async def test_each_node_restarts_during_a_build(cluster: Cluster, work: Path, slots: list[int], is_balanced: bool) -> None:
    if len(slots) == 1:
        # Without a bucket.
        cluster.flags.clear()
    nodes = await cluster.add_nodes(*slots)
    with balancer(work, nodes, "--dead_after_ms=10000") as front:
        async with building(work, front.url if is_balanced else nodes[0].url):
            for node in nodes * rounds(1):
                await restart(cluster, node)


@pytest.mark.warns("bucket_folder_gone", "DISK_IS_FULL", "action_writes_too_much")
@pytest.mark.warns("BUCKET_FAILS")
async def test_a_build_survives_the_faults_of_machines(cluster: Cluster, folder_bucket: Folder, work: Path) -> None:
    os.mkfifo(pipe := work / "log.fifo")
    entry = cluster.new_node(2)
    piped = cluster.new_node(2, ["--loglevel=debug"], prelude=f"exec 2>'{pipe}'")
    small = cluster.new_node(2)
    mount_tmpfs(small.cache, "256m")

    async def health_is(expected: str) -> bool:
        return (await small.get("/healthz"))[1].decode().strip() == expected

    async def fill_disk() -> bool:
        """Eviction frees space, so the disk is filled again until the node has nothing left to evict."""
        with contextlib.suppress(OSError), (small.cache / "filler").open("ab") as filler:
            filler.write(bytes(256 << 20))
        return await health_is("disk full") and str(small.cache) in str(await small.cluster_page())

    with serving(work / "piped.log", "cat", pipe) as log_reader:
        await cluster.start([entry, piped, small])
        async with building(work, entry.url):
            await progresses(entry)

            log_reader.kill()
            await progresses(piped)

            await wait_until("/healthz and /cluster name the full disk", fill_disk, 60)
            await progresses(entry)
            (small.cache / "filler").unlink()
            await wait_until("the node recovers", lambda: health_is("ok"), 60)

            # An unmounted share leaves an empty folder behind.
            mount_tmpfs(folder_bucket.path, "64m")
            await wait_until("a node says so", lambda: any("bucket folder is unmounted" in node.log() for node in cluster.nodes), 60)
            subprocess.run(["umount", "--lazy", folder_bucket.path], check=True)
            await progresses(entry)

            twin = cluster.new_node(2, [f"--node_name={piped.name}"])
            twin.name = piped.name
            await twin.start([entry])
            await agree([piped])
            await agree([entry, twin, small])
            await progresses(entry)
