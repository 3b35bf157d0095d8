"""An action that reserves a whole worker arrives among another build's actions of about 1 s."""

import os
import time

from ..actions import Action
from ..runner import Run
from ..slow_cluster import new_cluster
from .background import keeping_busy

SLOTS = 8
AT_ONCE = 32


async def measure(run: Run) -> None:
    cores = len(os.sched_getaffinity(0))
    for case, small in {"hinted": {"cpus": f"{cores * 1000 // SLOTS}m"}, "unhinted": {}}.items():
        async with new_cluster(run.setup, case) as cluster:
            (node,) = await cluster.add_nodes(SLOTS)
            async with keeping_busy([cluster.client(node)], AT_ONCE, small):
                began = time.time()
                result = await cluster.client(node).build(Action("true", platform={"cpus": str(cores)}))
            run.report(f"among {case} actions", f"starts after {result.command_began - began:.1f} s", f"{SLOTS} slots, {cores} processors")
