"""An action that needs the output of the one before, by the size and layout of a cluster. `scripts/bench members` describes it."""

import asyncio
import os
import shutil
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from itertools import cycle
from statistics import median

from . import runner
from .actions import Action, Digest
from .client import Client
from .runner import Run
from .scheduling.external import POLICY, TOKEN
from .slow_cluster import Setup, SlowCluster, new_cluster
from .tasks import map_concurrently

LENGTH = 60
# Until its second introduction, a node asks the other nodes in each lookup.
SETTLING_S = 7
IDLE_S = 5
QUIET_AFTER_S = 240
COUNTED_S = 600
MONTH_S = 30 * 24 * 3600
BUSY_ACTIONS = 600
CONCURRENT_ACTIONS = 64


@dataclass(frozen=True)
class Layout:
    members: int
    external_workers: int = 0

    def __str__(self) -> str:
        return f"{self.members} members" + (f" and {self.external_workers} external workers" if self.external_workers else "")


async def measure_sizes(run: Run) -> None:
    for layout in (Layout(4), Layout(8), Layout(12), Layout(22), Layout(33), Layout(8, run.scaled(92))):
        async with started(run.setup, layout) as (cluster, client, workers):
            idle_cores = await measure_idle(cluster)
            await chain_s(client, workers, len(workers), 100)
            took_s = await chain_s(client, [], run.scaled(LENGTH, least=3), 100)
            action_s = await cpu_per_action_s(cluster, client, run.scaled(BUSY_ACTIONS))
            details = f"an action takes {action_s * 1000:.1f} ms of the members' CPU time, and an idle member {idle_cores:.2%} of a core"
            run.report(str(layout), f"{took_s * 1000:.0f} ms", details)


async def measure_files(run: Run) -> None:
    for layout in Layout(22), Layout(8, 14):
        async with started(Setup(run.setup.binary, run.setup.folder / "files"), layout) as (cluster, client, workers):
            await chain_s(client, workers, len(workers), 100)
            for megabytes, length in (1, 21), (100, 7):
                before_s = sum(node.cpu_s() for node in cluster.nodes)
                took_s = await chain_s(client, workers, length := run.scaled(length, least=2), megabytes * 10**6)
                cpu_ms = (sum(node.cpu_s() for node in cluster.nodes) - before_s) * 1000 / length
                run.report(f"{layout}, {megabytes} MB", f"{took_s * 1000:.0f} ms", f"the members take {cpu_ms:.0f} ms of CPU time")


async def measure_requests(run: Run) -> None:
    """What idle members ask of the bucket, once the work of their start is over."""
    for layout in Layout(4), Layout(run.scaled(22, least=5)):
        async with started(Setup(run.setup.binary, run.setup.folder / "idle"), layout, "--autojoin_s3=members") as (cluster, _, _):
            await asyncio.sleep(run.scaled(QUIET_AFTER_S))
            began = time.time()
            await asyncio.sleep(counted_s := run.scaled(COUNTED_S))
            traffic = await cluster.bucket.traffic(began)
            dollars = traffic.dollars() * MONTH_S / counted_s
            run.report(str(layout), f"{len(traffic) * 60 / counted_s:.0f} requests a minute", f"${dollars:.2f} a month; {traffic}")


@asynccontextmanager
async def started(setup: Setup, layout: Layout, *flags: str) -> AsyncIterator[tuple[SlowCluster, Client, list[str]]]:
    """Yields the workers' names too. The leader and the client's node have no slots, and beside external workers no member has."""
    setup.folder.mkdir(parents=True, exist_ok=True)
    (policy := setup.folder / "policy.toml").write_text(POLICY)
    name = f"{layout.members}-{layout.external_workers}"
    async with new_cluster(setup, name, "--write_back", f"--policy={policy}", "--recheck_every=0", *flags) as cluster:
        members = await cluster.add_nodes(0, 0, *[0 if layout.external_workers else 2] * (layout.members - 2))
        workers = [member.name for member in members if member.slots]
        for _, member in zip(range(layout.external_workers), cycle(members)):
            workers.append(f"{(await cluster.add_external_worker(member.port, 2, TOKEN)).name}@worker")
        await asyncio.sleep(SETTLING_S)
        yield cluster, cluster.client(members[1]), workers
        cluster.kill_all()
    for disk in cluster.folder.glob("*/cache"):
        shutil.rmtree(disk, ignore_errors=True)


async def measure_idle(cluster: SlowCluster) -> float:
    before_s = sum(node.cpu_s() for node in cluster.nodes)
    await asyncio.sleep(IDLE_S)
    return (sum(node.cpu_s() for node in cluster.nodes) - before_s) / IDLE_S / len(cluster.nodes)


async def cpu_per_action_s(cluster: SlowCluster, client: Client, count: int) -> float:
    """Of many independent actions with new inputs, without their commands."""
    actions = [Action(f"cat a/b/c >out # {os.urandom(8).hex()}", {"a/b/c": os.urandom(99)}, ["out"]) for _ in range(count)]
    before_s = sum(node.cpu_s() for node in cluster.nodes)
    await map_concurrently(lambda action: client.build(action, download=False), actions, CONCURRENT_ACTIONS)
    return (sum(node.cpu_s() for node in cluster.nodes) - before_s) / count


async def chain_s(client: Client, workers: Sequence[str], length: int, size_bytes: int) -> float:
    """The median time of an action. The workers take turns, so that each input has to move. Without any, the scheduler chooses."""
    previous: Digest = await client.write(os.urandom(size_bytes))
    times = []
    for number in range(length):
        platform = {"worker-name": workers[number % len(workers)]} if workers else {}
        script = f"(echo {os.urandom(8).hex()}; head -c {size_bytes - 17} in) >out"
        result = await client.build(Action(script, {"in": previous, "a/b/c": os.urandom(99)}, ["out"], platform), download=False)
        times.append(result.steps[-1][1] - result.steps[0][0])
        previous = result.outputs["out"]
    return median(times)


if __name__ == "__main__":
    runner.main("scripts/bench members", {"sizes": measure_sizes, "files": measure_files, "idle": measure_requests})
