# mypy: allow-untyped-decorators

import asyncio
import itertools
import random
from collections import Counter

import pytest

from lab.buckets import Proxy, S3Server
from lab.cluster import Cluster, agree
from lab.ledger import Ledger
from lab.node import Node
from lab.project import Project
from lab.settings import rounds

SLOTS = 2
# Recording looks up the action of an uploaded result in the background. The ledger uploads no actions, so those lookups would reach the
# bucket and count as reads of blobs.
NO_RECORDING = "--insight_keep=0"


@pytest.fixture
def bucket(proxy: Proxy) -> Proxy:
    return proxy


def pack_reads(counts: Counter[str]) -> int:
    return counts["status_2xx_packs"]


def questions(counts: Counter[str]) -> int:
    """The lookups that returned no data. Nodes ask for each other's next pack whenever they refresh the index."""
    return counts["head"] + counts["get"] - pack_reads(counts)


async def verify_on_each(nodes: list[Node], ledger: Ledger) -> None:
    for node in nodes:
        await ledger.verify(node, "--retries=3")


def assert_read_once(counts: Counter[str], garage: S3Server, blobs: int, readers: int = 1) -> None:
    """Reads of neighbours in a pack share a request, so the bytes must agree too.

    The ledger starts some reads with the last third of the blob, for which each reader gets those chunks if the blob is large and uncached.
    """
    assert pack_reads(counts) < blobs + readers * blobs // 20 + 2
    assert counts["bytes_down_packs"] < sum(entry.length for entry in garage.pack_entries()) * (2 + readers) // 2


async def test_every_node_serves_a_write_without_the_bucket(cluster: Cluster, proxy: Proxy, ledger: Ledger, seed: int) -> None:
    nodes = await cluster.add_nodes(*[SLOTS] * 3, flags=[NO_RECORDING])
    await ledger.write(nodes[0], seed, 60)
    blobs = ledger.only("blob")
    for _ in range(2):
        proxy.reset_counts()
        await verify_on_each(nodes, blobs)
        assert pack_reads(proxy.counts()) == 0
        assert questions(proxy.counts()) < blobs.count() // 10


async def test_every_node_serves_an_updated_result_at_once(cluster: Cluster, ledger: Ledger, seed: int) -> None:
    nodes = await cluster.add_nodes(*[SLOTS] * 3)
    for edition, writer in enumerate([*nodes, *nodes[1::-1]], 1):
        await ledger.write(writer, seed + 1, 40, f"--edition={edition}")
        for reader in nodes:
            assert (await ledger.only("result").verify(reader, f"--edition={edition}")).results >= 2


@pytest.mark.release
async def test_the_bucket_serves_once_what_three_nodes_want_at_once(
    cluster: Cluster, proxy: Proxy, garage: S3Server, ledger: Ledger, seed: int
) -> None:
    nodes = await cluster.add_nodes(*[SLOTS] * 3)
    await ledger.write(nodes[1], seed + 2, 60)
    blobs = ledger.only("blob")
    await cluster.until_uploaded()
    for node in nodes:
        node.lose()
    await cluster.start(nodes)
    proxy.reset_counts()
    await asyncio.gather(*map(blobs.verify, nodes))
    assert_read_once(proxy.counts(), garage, blobs.count(), readers=3)
    assert questions(proxy.counts()) < blobs.count() // 10


@pytest.mark.release
async def test_nodes_join_leave_and_die_in_any_order(cluster: Cluster, proxy: Proxy, garage: S3Server, ledger: Ledger, seed: int) -> None:
    nodes = [cluster.new_node(SLOTS, [NO_RECORDING]) for _ in range(5)]
    await cluster.start(nodes[:3])
    for number in range(rounds(6)):
        await ledger.write(random.choice(cluster.running()), seed + 11 + number, 12)
        blobs = ledger.only("blob")
        node = random.choice(nodes)
        is_join = not node.is_running
        print(f"{node} {'joins' if is_join else 'goes'}; {cluster.running()} were there")
        if is_join:
            await node.start(cluster.running())
        elif len(cluster.running()) == 2:
            node.lose()
            await node.start(cluster.running())
        elif random.getrandbits(1):
            await node.stop()
        else:
            node.lose()
        # In half of the rounds, the reads begin before the others have noticed.
        if random.getrandbits(1):
            await agree(cluster.running(), timeout_s=10)
        proxy.reset_counts()
        await verify_on_each(cluster.running(), blobs)
        assert_read_once(counts := proxy.counts(), garage, blobs.count())
        assert not is_join or pack_reads(counts) <= blobs.count() // 4, "a join costs the bucket hardly anything"
    await verify_on_each(cluster.running(), ledger)


@pytest.mark.release
async def test_calls_succeed_without_a_hung_node(cluster: Cluster, ledger: Ledger, seed: int) -> None:
    one, two, hung = await cluster.add_nodes(*[SLOTS] * 3)
    await ledger.write(hung, seed + 3, 40)
    with hung.paused():
        await ledger.only("blob").verify(one, "--concurrency=16")
        await ledger.write(two, seed + 4, 20)
    await agree(cluster.nodes, timeout_s=20)
    await ledger.verify(hung, "--retries=3")


@pytest.mark.release
async def test_a_build_gets_hits_through_another_node(cluster: Cluster, proxy: Proxy, library: Project) -> None:
    one, two, _ = await cluster.add_nodes(*[SLOTS] * 3)
    first = await library.build(one.url, "--jobs=16", "//:some")
    assert first.remote >= 80
    assert first.local == 0
    proxy.reset_counts()
    second = await library.build(two.url, "--jobs=16", "//:some")
    assert second.remote + second.local == 0
    assert second.hits >= first.remote
    assert len(second.outputs) > 150
    assert second.outputs == first.outputs
    assert proxy.counts()["get"] + proxy.counts()["head"] < first.remote // 4


@pytest.mark.release
async def test_a_build_passes_while_other_nodes_are_killed_hang_leave_and_join(
    cluster: Cluster, library: Project, write_back: bool
) -> None:
    entry, *others = await cluster.add_nodes(*[SLOTS] * 4)
    flags = ["--config=slow", "--jobs=16", "--remote_retries=10", "--remote_timeout=600", "//:some"]
    build = asyncio.create_task(library.build(entry.url, *flags))
    faults = 0
    for node, fault in zip(itertools.cycle(others), itertools.cycle(["kill", "hang", "leave", "kill for a second"])):
        if build.done():
            break
        faults += 1
        if fault == "hang":
            with node.paused():
                await asyncio.sleep(2)
            continue
        if fault == "leave":
            await node.stop()
        else:
            # With write-back, two disks that are lost in a row may have had both copies of an entry.
            (node.kill if write_back else node.lose)()
            await asyncio.sleep(fault != "kill")
        await node.start(cluster.running())
    first = await build
    assert faults >= 3
    assert first.local == 0
    await agree(cluster.nodes, timeout_s=20)
    entry.lose()
    second = await library.build(others[1].url, *flags)
    assert second.remote + second.local == 0
    assert second.outputs == first.outputs
