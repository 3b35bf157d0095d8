"""A working day in which a second stands for a minute. Its builds are generated from a seed; their actions take seconds.

An autoscaler starts from zero workers, and a worker is taken away every ten minutes, with two minutes of notice.
"""

import asyncio
import json
import math
import random
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from .. import loopback
from ..actions import Action
from ..client import Client
from ..node import Node
from ..runner import Run
from ..slow_cluster import SlowCluster, new_cluster

DAY_S = 480
BUILDS = 160
TARGETS = 300
SLOTS = 8
MAX_WORKERS = 16
SCALE_EVERY_S = 0.25
RECLAIM_EVERY_S = 10
NOTICE_S = 2
# Like that of Kubernetes, the autoscaler keeps the most workers that it has wanted in this time.
STABLE_S = 1
DRAIN_S = 10
# The default, and one that buys shorter builds.
SLOT_WAITS = ("30s", "5s")


class Fleet:
    """The workers, and the autoscaler that follows the cluster's signal. It starts one worker at each of its turns."""

    def __init__(self, cluster: SlowCluster, front: Node, tasks: asyncio.TaskGroup) -> None:
        self.paid_slot_s = dict.fromkeys(["starting", "serving", "draining"], 0.0)
        self.reclaimed = 0
        self.started = 0
        self._cluster = cluster
        self._front = front
        self._tasks = tasks
        # Setting a worker's future stops it, and gives the time that it has for that.
        self._workers: dict[str, asyncio.Future[float]] = {}
        self._wanted: deque[int] = deque(maxlen=round(STABLE_S / SCALE_EVERY_S))

    async def scale(self) -> None:
        signal = json.loads(await loopback.request(self._front.port, "/api/v1/scale"))
        self._wanted.append(min(math.ceil(signal["desired_slots"] / SLOTS), MAX_WORKERS))
        if self._wanted[-1] > len(self._workers):
            node = await asyncio.to_thread(self._cluster.new_node, SLOTS, ["--preemptible"])
            self._workers[node.name] = asyncio.Future()
            self._tasks.create_task(self._live(node, self._workers[node.name]))
        idle_first = sorted(self._workers, key=lambda name: name not in signal["idle_workers"])
        for name in idle_first[: max(0, len(self._workers) - max(self._wanted))]:
            self._workers.pop(name).set_result(DRAIN_S)

    async def run(self, is_over: asyncio.Event) -> None:
        reclaim_at = time.time() + RECLAIM_EVERY_S
        while not is_over.is_set() or self._workers:
            await self.scale()
            if time.time() >= reclaim_at and self._workers:
                self._workers.pop(random.choice(list(self._workers))).set_result(NOTICE_S)
                self.reclaimed += 1
                reclaim_at = time.time() + RECLAIM_EVERY_S
            await asyncio.sleep(SCALE_EVERY_S)

    async def _live(self, node: Node, stop: asyncio.Future[float]) -> None:
        self.started += 1
        with self._paying("starting"):
            await node.start([self._front])
        with self._paying("serving"):
            notice_s = await stop
        with self._paying("draining"), suppress(TimeoutError):
            await node.stop(notice_s)

    @contextmanager
    def _paying(self, phase: str) -> Iterator[None]:
        began = time.time()
        yield
        self.paid_slot_s[phase] += (time.time() - began) * SLOTS


async def measure(run: Run) -> None:
    for slot_wait in SLOT_WAITS:
        await measure_with(run, slot_wait)


async def measure_with(run: Run, slot_wait: str) -> None:
    generator = random.Random(1)
    day_s = DAY_S * run.scale
    seconds = [round(min(2 * generator.lognormvariate(0, 0.6), 6), 2) for _ in range(TARGETS)]
    # Most builds begin in the late morning or in the afternoon.
    starts = [generator.triangular(*generator.choice([(0, 0.5, 0.3), (0.5, 1, 0.75)])) * day_s for _ in range(run.scaled(BUILDS))]
    builds = [generator.sample(range(TARGETS), min(TARGETS, 5 + round(generator.expovariate(1 / 50)))) for _ in starts]

    async def build(client: Client, start: float, targets: list[int]) -> tuple[bool, float]:
        """Compiles, links and tests. Returns whether all actions passed, and the time."""
        await asyncio.sleep(start)
        began = time.time()
        passed = True
        tests = max(1, len(targets) // 4)
        for stage in (targets[tests + 1 :], targets[tests : tests + 1], targets[:tests]):
            actions = [Action(f"sleep {seconds[n]}; echo {start} {n} >out", outputs=["out"], target=f"//t:{n}") for n in stage]
            passed &= all(await asyncio.gather(*map(client.passes, actions)))
        return passed, time.time() - began

    async with new_cluster(run.setup, slot_wait, f"--slot_wait={slot_wait}") as cluster:
        (front,) = await cluster.add_nodes(0)
        is_over = asyncio.Event()
        async with asyncio.TaskGroup() as tasks:
            fleet = Fleet(cluster, front, tasks)
            await fleet.scale()
            tasks.create_task(fleet.run(is_over))
            results = await asyncio.gather(*(build(cluster.client(front), *it) for it in zip(starts, builds, strict=True)))
            is_over.set()
    busy_s = sum(seconds[target] for targets in builds for target in targets)
    failed = sum(not passed for passed, _ in results)
    times = sorted(took for _, took in results)
    phases = ", ".join(f"{paid_s / busy_s:.2f} {phase}" for phase, paid_s in fleet.paid_slot_s.items())
    run.report(
        f"{len(builds)} builds of {sum(map(len, builds)):,} actions, `--slot_wait={slot_wait}`",
        f"{failed} failed; paid slot time is {sum(fleet.paid_slot_s.values()) / busy_s:.2f} times the busy time: {phases}",
        f"{fleet.started} workers started, {fleet.reclaimed} taken away; the median build takes {times[len(times) // 2]:.1f} s",
    )
