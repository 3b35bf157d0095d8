"""Many small blobs: FindMissingBlobs in each state that they can be in, their upload, and another user's lookups meanwhile."""

import asyncio
import os
import threading
import time
from collections.abc import Awaitable
from statistics import median

import grpc

from ..actions import Digest
from ..client import CHANNEL_OPTIONS, DEADLINE_S, WrongAnswer
from ..loopback import HOST
from ..protos import reapi, services
from ..runner import Run
from ..slow_cluster import SlowCluster, new_cluster
from ..tasks import map_concurrently
from . import FOUR_DAYS_S, USE_RECORDING_S

BLOBS = 20_000
BLOB_BYTES = 1000
CONCURRENT_WRITES = 1000
LOOKUP_INTERVAL_S = 0.05
IDLE_S = 2


async def measure(run: Run) -> None:
    for size, slots in {"1 node": (0,), "3 nodes": (0, 0, 0)}.items():
        async with new_cluster(run.setup, str(len(slots)), "--expire_after=7d") as cluster:
            await cluster.add_nodes(*slots)
            await measure_cluster(run, cluster, size)


async def measure_cluster(run: Run, cluster: SlowCluster, size: str) -> None:
    front = cluster.running()[0]
    blobs = [os.urandom(BLOB_BYTES) for _ in range(run.scaled(BLOBS, least=2))]
    digests = [Digest.of(data) for data in blobs]

    async def find_missing(case: str, expected: int, deferred_s: float = 0) -> None:
        began = time.time()
        missing = await cluster.client(front).find_missing(digests)
        took_s = time.time() - began
        if len(missing) != expected:
            raise WrongAnswer(f"{case}: {len(missing)} blobs are missing instead of {expected}")
        await asyncio.sleep(deferred_s)
        traffic = (await cluster.bucket.traffic(began)).of_cache()
        figure = f"{took_s:.2f} s, {len(traffic):,} requests, ${traffic.dollars():.5f}"
        run.report(f"FindMissingBlobs of {len(digests):,}, {case}, {size}", figure, traffic)

    async def look_up_during(case: str, work: Awaitable[object]) -> None:
        done = threading.Event()
        lookups = asyncio.create_task(asyncio.to_thread(time_lookups, front.port, done))
        began = time.time()
        try:
            await work
        finally:
            took_s = time.time() - began
            done.set()
            times_ms = await lookups
        traffic = (await cluster.bucket.traffic(began)).of_cache()
        details = f"median of {len(times_ms)} in {took_s:.1f} s; the slowest {max(times_ms):.0f} ms; {traffic}"
        run.report(f"another user's lookup {case}, {size}", f"{median(times_ms):.0f} ms", details)

    await find_missing("unknown", expected=len(digests))
    client = cluster.client(front)
    half = len(blobs) // 2
    await look_up_during("without an upload", asyncio.sleep(IDLE_S))
    await look_up_during(f"during {half:,} ByteStream writes", map_concurrently(client.write, blobs[:half], CONCURRENT_WRITES))
    await look_up_during(f"during an upload of {len(blobs) - half:,} in batches", client.upload(blobs[half:]))
    await find_missing("just uploaded", expected=0)
    await cluster.restart_all()
    await find_missing("after a restart", expected=0)
    await cluster.restart_all(downtime_s=FOUR_DAYS_S)
    await find_missing("when renewal is due", expected=0, deferred_s=USE_RECORDING_S)


def time_lookups(port: int, done: threading.Event) -> list[float]:
    """Times misses of the action cache, in milliseconds. Runs in a thread, because an upload keeps the event loop busy."""
    times_ms: list[float] = []
    with grpc.insecure_channel(f"{HOST}:{port}", CHANNEL_OPTIONS) as channel:
        cache = services.ActionCacheStub(channel)
        while not times_ms or not done.wait(LOOKUP_INTERVAL_S):
            request = reapi.GetActionResultRequest(action_digest=Digest.of(os.urandom(8)).message())
            began = time.time()
            try:
                cache.GetActionResult(request, timeout=DEADLINE_S)
            except grpc.RpcError as error:
                if error.code() != grpc.StatusCode.NOT_FOUND:
                    raise
            times_ms.append(1000 * (time.time() - began))
    return times_ms
