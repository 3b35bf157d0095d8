# mypy: allow-untyped-decorators

import asyncio
import random
from pathlib import Path

import pytest

from lab.buckets import Proxy, S3Server
from lab.cluster import Cluster
from lab.ledger import Ledger
from lab.project import SLOW_COMPILE, Project
from lab.settings import rounds
from lab.tasks import wait_until

# Some uploads must still be pending when a node is killed.
SLOW = "latency_ms=300"


@pytest.fixture
def bucket(proxy: Proxy) -> Proxy:
    return proxy


async def is_in_bucket(ledger: Ledger, garage: S3Server) -> bool:
    """Whether it has every entry. It must have no result without its blobs."""
    stored = await ledger.audit(garage.pack_entries())
    return (stored.blobs, stored.results) == (ledger.count("blob"), ledger.count("result"))


async def test_a_node_with_an_empty_disk_has_what_a_killed_one_acknowledged(cluster: Cluster, work: Path, seed: int) -> None:
    node = await cluster.add_node(2)
    ledgers = [Ledger(work / f"ledger-{number}") for number in range(rounds(10))]
    for number, ledger in enumerate(ledgers, 1):
        # Every second round stores again what was interrupted.
        writing = asyncio.create_task(ledger.try_write(node, seed + number // 2, "--until_failure"))
        await asyncio.sleep(random.uniform(0.3, 2.8))
        node.lose()
        await writing
        await node.start()
        await ledger.verify(node)
    served = [await ledger.verify(node) for ledger in ledgers]
    assert sum(totals.blobs for totals in served) >= 100
    assert sum(totals.results for totals in served) >= 1


async def test_a_build_passes_although_its_node_is_lost_three_times(cluster: Cluster, library: Project, seed: int) -> None:
    node = await cluster.add_node(2)
    flags = ["--config=slow", "--jobs=16", "--remote_timeout=600", "//:some"]
    build = asyncio.create_task(library.build(node.url, "--remote_retries=30", *flags))
    for _ in range(3):
        await wait_until("the node runs a compile", lambda: node.runs(SLOW_COMPILE), 60)
        await asyncio.sleep(random.random())
        assert not build.done()
        node.lose()
        await node.start()
    first = await build
    node.lose()
    await node.start()
    second = await library.build(node.url, *flags)
    assert second.remote == 0
    assert second.outputs == first.outputs


async def test_write_back_resumes_after_a_restart(cluster: Cluster, proxy: Proxy, garage: S3Server, ledger: Ledger, seed: int) -> None:
    node = await cluster.add_node(2, "--write_back")
    proxy.inject(SLOW)
    await ledger.write(node, seed + 1000, 60)
    node.kill()
    assert ledger.count("blob") >= 100
    proxy.heal()
    assert (await ledger.audit(garage.pack_entries())).blobs < ledger.count("blob"), "not all was in the bucket yet"

    await node.start()
    await ledger.verify(node)
    beside = await cluster.add_lone_node(2)

    async def has_all() -> bool:
        return (await ledger.try_verify(beside)).failures == 0

    await wait_until("a node outside of the cluster has all of it", has_all, 60)
    assert await is_in_bucket(ledger, garage)


@pytest.mark.warns("NODE_IS_LOST", "BUCKET_FAILS")
async def test_a_second_node_uploads_what_a_lost_one_acknowledged(
    cluster: Cluster, proxy: Proxy, garage: S3Server, ledger: Ledger, seed: int
) -> None:
    writer, *others = await cluster.add_nodes(2, 2, 2, flags=["--write_back"])
    proxy.inject(SLOW)
    await ledger.write(writer, seed + 2000, 60)
    writer.lose()
    proxy.inject("outage=true")
    assert not await is_in_bucket(ledger, garage)
    proxy.heal()
    await wait_until("all of it is in the bucket", lambda: is_in_bucket(ledger, garage), 60)
    for node in others:
        node.lose()
    await ledger.verify(await cluster.add_node(2))
