"""A test for each cell in the column of `init` in docs/concepts/durability.md. The event comes while writes are pending."""

# mypy: allow-untyped-decorators

import asyncio
import signal
from collections.abc import Callable
from pathlib import Path

import pytest

from lab.cluster import agree
from lab.loopback import is_listening
from lab.node import Node
from lab.runners import Checkout
from lab.s3_server import Latency
from lab.tasks import wait_until

from .site import TIMEOUT_S, Site

pytestmark = pytest.mark.release

COUNT = 10
DAMAGES_FILES = pytest.mark.warns("file_damaged", "files_deleted", "write_back_dropped")


def damage_queue(node: Node, change: Callable[[bytes], bytes]) -> None:
    files: list[Path] = [*node.cache.glob("queue/*.blob"), *node.cache.glob("queue/*.result")]
    assert len(files) >= 2 * COUNT
    for file in files:
        file.chmod(0o644)
        file.write_bytes(change(file.read_bytes()))


async def verify_bucket(site: Site) -> None:
    """A node with an empty disk has everything, after all others are gone."""
    await site.cluster.until_uploaded()
    for node in list(site.serving):
        site.take_out(node).lose()
    await site.verify(await site.add(1))


async def test_crash_of_all(site: Site) -> None:
    nodes = await site.add(4)
    async with site.bucket.refusing_packs():
        await site.write(COUNT, nodes[0], outputs_at=nodes[2])
        for node in nodes:
            node.kill()
    # These have the results, but not the outputs.
    await asyncio.gather(*map(site.start, nodes[:2]))
    await site.cluster.until_uploaded()
    await asyncio.gather(*map(site.start, nodes[2:]))
    await site.verify()
    await verify_bucket(site)


@DAMAGES_FILES
@pytest.mark.warns("pending_write_not_restored")
async def test_power_loss_of_one_machine(site: Site) -> None:
    node, *_ = await site.add(3)
    async with site.bucket.refusing_packs():
        await site.write(COUNT, node)
        node.kill()
        damage_queue(node, lambda _: b"")
    await site.start(node)
    await site.verify()
    await verify_bucket(site)


@DAMAGES_FILES
async def test_bad_sectors_on_one_machine(site: Site) -> None:
    node, *_ = await site.add(3)
    async with site.bucket.refusing_packs():
        await site.write(COUNT, node)
        damage_queue(node, lambda data: bytes(len(data)))
    await verify_bucket(site)


@pytest.mark.parametrize("drains_first", [False, True])
async def test_loss_of_one_machine(site: Site, drains_first: bool) -> None:
    writer, holder, _ = await site.add(3)
    async with site.bucket.refusing_packs():
        await site.write(COUNT, writer)
        if drains_first:
            await site.take_out(writer).stop()
        site.take_out(holder if drains_first else writer).lose()
        await site.verify()
    await verify_bucket(site)


async def test_loss_of_two_machines_while_one_waits_for_a_call(site: Site, work: Path) -> None:
    writer, holder, other = await site.add(3, "--worker_slots=1")
    checkout = Checkout(work / "checkout", writer.url)
    checkout.environment["BBB_TOKEN"] = writer.headers["x-build-key"]
    async with site.bucket.refusing_packs():
        with checkout.started("sh", "-c", "echo begun; sleep infinity") as call:
            assert await call.line() == "begun\n", await call.end()
            await site.write(COUNT, writer)
            writer.signal(signal.SIGTERM)

            def both_have_copies() -> bool:
                return all(len(list(node.cache.glob("queue/*.result"))) >= COUNT for node in (holder, other))

            await wait_until("the pending writes are on both other nodes", both_have_copies, TIMEOUT_S)
            await wait_until("the node still waits for the call", lambda: "Waiting up to 60 minutes" in writer.log(), TIMEOUT_S)
            for node in (writer, holder):
                site.take_out(node).lose()
        await site.verify()
    await verify_bucket(site)


async def test_loss_of_a_zone_and_of_all_preemptible_machines(site: Site) -> None:
    lost = [*await site.add(2, "--zone=a", "--preemptible"), *await site.add(2, "--zone=a")]
    lost += await site.add(1, "--zone=b", "--preemptible")
    await site.add(1, "--zone=b")
    async with site.bucket.refusing_packs():
        for node in lost[:-1]:
            await site.write(2, node)
        for node in lost:
            site.take_out(node).lose()
    await agree(site.serving)
    await verify_bucket(site)


async def test_full_cache(site: Site) -> None:
    await site.add(3, "--cache_size=64MiB")
    await site.write(50, size=2 << 20)
    await site.cluster.until_uploaded()
    async with site.bucket.refusing_packs():
        await site.write(COUNT)
        # Each node reads more than its cache holds.
        await site.verify()
    await verify_bucket(site)


@pytest.mark.warns("bucket_full")
async def test_full_bucket(site: Site) -> None:
    node, *_ = await site.add(3)
    async with site.bucket.refusing_packs(is_full=True):
        await site.write(COUNT, node)
        await wait_until("the node finds the bucket full", lambda: "bucket_full" in node.log(), TIMEOUT_S)
        await site.verify()
    await verify_bucket(site)


async def test_half_of_the_time_to_live(site: Site) -> None:
    nodes = await site.add(3)
    await site.write(COUNT)
    await site.cluster.until_uploaded()
    await site.cluster.stop_all()
    await site.bucket.advance_clock(15 * 24 * 3600 - 600)
    await asyncio.gather(*map(site.start, nodes))
    await site.verify()


async def test_a_starting_node_is_not_healthy_before_it_has_met_the_others(site: Site) -> None:
    await site.add(3)
    node = site.new_node()
    node.spawn()

    async def is_healthy() -> bool:
        return is_listening(node.port) and (await node.get("/healthz"))[0] == 200

    # The node needs several requests to the bucket to find the others.
    await site.bucket.set_latency(Latency(read_s=0.3, write_s=0.3))
    await wait_until("the node is healthy", is_healthy, TIMEOUT_S)
    assert len(await node.members()) == 4
