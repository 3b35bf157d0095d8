# mypy: allow-untyped-decorators

import asyncio
import re
import time
from pathlib import Path

import pytest

from lab.buckets import Proxy, S3Server
from lab.cluster import Cluster
from lab.ledger import Ledger
from lab.project import Project
from lab.settings import by_length
from lab.tasks import wait_until

# Faults in 100 requests.
MIXED = "latency_ms=100&error=4&slow_down=3&reset_before=2&lost_response=3&truncate=2&corrupt=2"
BUILD = ("--jobs=16", "--remote_timeout=600", "//:some")


def kinds_of_faults(proxy: Proxy) -> set[str]:
    return {name.removeprefix("fault_") for name in +proxy.counts() if name.startswith("fault_")} - {"latency"}


async def test_mixed_faults_lose_nothing(cluster: Cluster, proxy: Proxy, garage: S3Server, ledger: Ledger, seed: int) -> None:
    proxy.inject(MIXED)
    writer = await cluster.add_node(2)
    await ledger.write(writer, seed, 80, "--concurrency=16")
    # These are larger than a pack.
    assert (await ledger.write(writer, seed, 2, f"--blob_bytes={40 << 20}")).blobs == 2
    await ledger.verify(await cluster.replace_all(2), "--retries=5", "--concurrency=16")
    assert len({entry.key for entry in garage.pack_entries() if (entry.value, entry.size_bytes) == ("chunked", 40 << 20)}) == 2
    assert len(kinds_of_faults(proxy)) >= 3
    proxy.heal()
    await ledger.verify(await cluster.replace_all(2))
    await cluster.stop_all()
    await cluster.bucket_command("check")


async def test_mixed_faults_fail_no_build(cluster: Cluster, proxy: Proxy, library: Project) -> None:
    proxy.inject(MIXED)
    first = await library.build((await cluster.add_node(2)).url, *BUILD)
    assert first.local == 0
    second = await library.build((await cluster.replace_all(2)).url, *BUILD)
    assert second.outputs == first.outputs
    assert len(kinds_of_faults(proxy)) >= 3


async def test_throttling_fails_nothing(cluster: Cluster, proxy: Proxy, ledger: Ledger, seed: int) -> None:
    node = await cluster.add_node(2)
    for number, faults in enumerate(["slow_down=100&for_s=4", "slow_down=90&for_s=5"], 1):
        proxy.reset_counts()
        proxy.inject(faults)
        await ledger.write(node, seed + number, 30)
        assert kinds_of_faults(proxy) == {"slow_down"}
    proxy.heal()
    await ledger.verify(node)


@pytest.mark.parametrize("write_back", [False])
async def test_an_outage_beyond_the_deadline_fails_no_build(cluster: Cluster, proxy: Proxy, library: Project) -> None:
    """The node fails calls with UNAVAILABLE, and Bazel calls again."""
    speedup = by_length(10, 1)
    seconds = 60 // speedup
    node = cluster.new_node(2)
    node.environment["BBB_TEST_TIMEOUT_SPEEDUP"] = str(speedup)
    await node.start()
    proxy.reset_counts()
    build = asyncio.create_task(library.build(node.url, *BUILD))
    await wait_until("the build is under way", lambda: proxy.counts()["put"] >= 20, 120)
    began = time.monotonic()
    proxy.inject(f"outage=true&for_s={seconds}")
    first = await build
    assert proxy.counts()["fault_outage"] >= 1
    assert first.local == 0
    assert time.monotonic() - began >= seconds, "the build has outlasted the outage"
    second = await library.build((await cluster.replace_all(2)).url, *BUILD)
    assert second.remote <= node.log().count("Failed to cache the result"), "only what was reported as not cached runs again"
    assert second.outputs == first.outputs


@pytest.mark.parametrize("write_back", [False])
@pytest.mark.parametrize("status", [507, 403])
@pytest.mark.warns("bucket_full")
async def test_a_full_bucket_refuses_writes_and_serves_reads(
    cluster: Cluster, proxy: Proxy, ledger: Ledger, work: Path, seed: int, status: int
) -> None:
    node, later = await cluster.add_node(2), Ledger(work / "later")
    await ledger.write(node, seed + 1, 20)
    proxy.inject(f"full={status}")
    # If the bucket refuses one of the node's own writes first, this one waits while the node evicts. The reads must come before that.
    refused = asyncio.create_task(later.try_write(node, seed, "--steps=1"))
    await wait_until("the bucket refuses a request", lambda: proxy.counts()["fault_full"], 60)
    await ledger.verify(node)
    assert len(re.findall("(?m)^step .*: ResourceExhausted", (await refused).errors)) == 1
    assert later.count() == 0
    proxy.heal()
    await later.write(node, seed, 20)
    await later.verify(node)


async def test_cached_blobs_do_not_wait_for_the_bucket(cluster: Cluster, proxy: Proxy, ledger: Ledger, seed: int) -> None:
    """Results do, because another node may replace them."""
    node = await cluster.add_node(2)
    await ledger.write(node, seed + 4, 40)
    proxy.inject("latency_ms=600000")
    await wait_until("a request of the node hangs", lambda: proxy.counts()["fault_latency"], 60)
    await ledger.only("blob").verify(node)
