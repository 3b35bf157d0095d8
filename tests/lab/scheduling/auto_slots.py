"""`--worker_slots=auto` beside a slot for each processor, with actions that wait and with actions that compute."""

import asyncio
import os
import time

from ..actions import Action
from ..runner import Run
from ..slow_cluster import new_cluster

SCRIPTS = {"wait": "sleep 1", "compute": "head -c 200M /dev/zero | sha256sum"}
ACTIONS_PER_CORE = 20


async def measure(run: Run) -> None:
    cores = len(os.sched_getaffinity(0))
    for kind, script in SCRIPTS.items():
        took_s = {}
        for slots in ["auto", str(cores)]:
            async with new_cluster(run.setup, f"{kind}-{slots}") as cluster:
                (node,) = await cluster.add_nodes(slots)
                actions = [Action(f"{script} # {n}") for n in range(run.scaled(ACTIONS_PER_CORE) * cores)]
                began = time.time()
                await asyncio.gather(*map(cluster.client(node).build, actions))
                took_s[slots] = time.time() - began
        run.report(
            f"actions that {kind}", f"{took_s['auto']:.1f} s", f"{took_s[str(cores)]:.1f} s with {cores} slots; {len(actions)} actions"
        )
