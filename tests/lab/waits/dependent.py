"""An action that needs the output of the one before, for a client next to the cluster: idle, and beside other builds."""

import asyncio
import os
import random
from statistics import median

from ..actions import Action, Digest
from ..runner import Run
from .site import SLOWER_S, Site, all_sites

LENGTH = 30
OTHER_BUILDS = 6
MAX_PAUSE_S = 0.1


async def measure(experiment: Run) -> None:
    async with all_sites(experiment) as sites:
        for case, other_builds in {"idle": 0, f"beside {OTHER_BUILDS} other builds": OTHER_BUILDS}.items():
            for site in sites:
                others = [asyncio.create_task(keep_building(site)) for _ in range(other_builds)]
                usual_s = await action_s(site, experiment.scaled(LENGTH, least=3))
                details = ""
                if site.has_bucket:
                    async with site.slower_writes():
                        details = f"waits for {max(0, await action_s(site, 5) - usual_s) / SLOWER_S:.1f} writes of the bucket"
                experiment.report(f"a dependent action, {case}, {site.title}", f"{usual_s * 1000:.0f} ms", details)
                for build in others:
                    assert build.cancel(), build.exception()


async def action_s(site: Site, length: int) -> float:
    client, times = site.client(), []
    previous: bytes | Digest = os.urandom(8)
    for _ in range(length):
        result = await client.build(Action("cat in >out; echo >>out", {"in": previous}, ["out"]), download=False)
        times.append(result.steps[-1][1] - result.steps[0][0])
        previous = result.outputs["out"]
    return median(times)


async def keep_building(site: Site) -> None:
    client = site.client()
    while True:
        await asyncio.sleep(random.uniform(0, MAX_PAUSE_S))
        await client.build(Action(f"echo {os.urandom(8).hex()} >out", {}, ["out"]), download=False)
