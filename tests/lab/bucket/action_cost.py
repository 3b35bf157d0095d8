"""The requests and dollars of a build on three nodes: cold, and as hits. The counts include build events and recorded rows.

Each action is like a compilation: it has a new source file three folders deep and 50 shared headers, and writes two
outputs. One in ten prints a warning.
"""

import asyncio
import os
import time

from ..actions import Action, Tree
from ..build_events import publishing_events
from ..client import WrongAnswer
from ..runner import Run
from ..slow_cluster import SlowCluster, new_cluster
from ..tasks import map_concurrently
from . import FOUR_DAYS_S, USE_RECORDING_S

ACTIONS = 1000
JOBS = 32
QUIET_S = 5
FLAGS = ("--autojoin_s3=members", "--expire_after=7d")


async def measure(run: Run) -> None:
    headers = Tree({f"h{number}.h": os.urandom(2000) for number in range(50)})
    actions = [compilation(number, headers) for number in range(run.scaled(ACTIONS))]

    async def start(cluster: SlowCluster) -> None:
        front, *_ = await cluster.add_nodes(4, 4, 4)
        await cluster.client(front).upload(headers.blobs.values())

    async def build(cluster: SlowCluster, case: str, expect_hits: bool, deferred_s: float = 0) -> None:
        client = cluster.client(cluster.running()[0])
        began = time.time()
        async with publishing_events(client):
            results = await map_concurrently(client.build, actions, JOBS)
        took_s = time.time() - began
        if any(result.is_hit != expect_hits for result in results):
            raise WrongAnswer(f"{case}: {sum(result.is_hit for result in results)} of {len(results)} actions were hits")
        await asyncio.sleep(deferred_s)
        await cluster.bucket.settle(QUIET_S)
        traffic = await cluster.bucket.traffic(began)
        run.report(
            f"{len(actions):,} {case}",
            f"{len(traffic):,} requests, ${traffic.dollars():.5f}",
            f"built in {took_s:.1f} s, counted for {time.time() - began:.0f} s; the cache ${traffic.of_cache().dollars():.5f}; {traffic}",
        )

    async with new_cluster(run.setup, "write_through", *FLAGS) as cluster:
        await start(cluster)
        await build(cluster, "cold actions", expect_hits=False)
        await build(cluster, "hits", expect_hits=True)
        await cluster.restart_all(downtime_s=FOUR_DAYS_S)
        await build(cluster, "hits four days later", expect_hits=True, deferred_s=USE_RECORDING_S)
    async with new_cluster(run.setup, "write_back", *FLAGS, "--write_back") as cluster:
        await start(cluster)
        await build(cluster, "cold actions, `--write_back`", expect_hits=False)


def compilation(number: int, headers: Tree) -> Action:
    source = f"src/p{number % 40}/s/a.c"
    script = f"cat {source} {source} >a.o; echo {number} >a.d"
    if number % 10 == 0:
        script += f"; echo warning {number} >&2"
    return Action(script, {"include": headers, source: os.urandom(4000)}, ["a.o", "a.d"], target=f"//p:{number}")
