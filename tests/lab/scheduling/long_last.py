"""Many short actions and, a second later, two long ones. Each build has the same targets with other inputs."""

import asyncio
import time

from ..actions import Action
from ..client import Client
from ..runner import Run
from ..slow_cluster import new_cluster

SHORT_COUNT, SHORT_S = 200, 1
LONG_COUNT, LONG_S = 2, 25
LONG_DELAY_S = 1
SLOTS = (0, 4, 4)


async def measure(run: Run) -> None:
    async with new_cluster(run.setup, "cluster") as cluster:
        front, *_ = await cluster.add_nodes(*SLOTS)
        await build(run, cluster.client(front), "the first build")
        await build(run, cluster.client(front), "the second build")
        await cluster.restart_all()
        await build(run, cluster.client(front), "after a restart of all nodes")


async def build(run: Run, client: Client, case: str) -> None:
    def actions(count: int, seconds: int) -> list[Action]:
        return [
            Action(f"sleep {seconds}; cat in >out", {"in": f"{case} {n}".encode()}, ["out"], target=f"//{seconds}:{n}")
            for n in range(count)
        ]

    long_s = run.scaled(LONG_S, least=3)
    short, long = actions(run.scaled(SHORT_COUNT), SHORT_S), actions(LONG_COUNT, long_s)
    await client.upload_inputs(short + long)
    began = time.time()
    short_results = asyncio.gather(*map(client.execute, short))
    await asyncio.sleep(LONG_DELAY_S)
    long_results = await asyncio.gather(*map(client.execute, long))
    await short_results
    took = time.time() - began
    best = max(LONG_DELAY_S + long_s, (len(short) * SHORT_S + len(long) * long_s) / sum(SLOTS))
    waited = max(result.command_began for result in long_results) - began
    run.report(case, f"{took / best:.2f} times the best possible", f"{took:.1f} s; the long ones had started after {waited:.1f} s")
