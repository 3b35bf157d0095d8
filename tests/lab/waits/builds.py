"""Bazel 9 with the lines of `init`, behind a long link. The sites take turns."""

import asyncio
from contextlib import AsyncExitStack
from dataclasses import dataclass
from statistics import median

from ..link import link
from ..runner import Run
from .site import MBITS, ROUND_TRIP_MS, SLOWER_S, Site, all_sites
from .workspace import Workspace, new_workspace

ROUNDS = 5
# Bazel waits for the events of its last command before it begins the next.
PAUSE_S = 0.5
STEPS = {
    "a chain of 20 actions": Workspace.chain,
    "an edit, a compile, a link of 48 MB and a test": Workspace.edit_and_test,
    "a command with nothing to do": Workspace.nothing,
}


@dataclass(frozen=True)
class Developer:
    site: Site
    workspace: Workspace
    flags: list[str]


async def measure(experiment: Run) -> None:
    async with all_sites(experiment) as sites, AsyncExitStack() as stack:
        developers = []
        for site in sites:
            port = await stack.enter_async_context(link(site.front.port, ROUND_TRIP_MS, MBITS))
            workspace = await stack.enter_async_context(new_workspace(9, site.cluster.folder / "workspace"))
            developers.append(Developer(site, workspace, site.bazel_flags(port)))
        for case, step in STEPS.items():
            rounds = []
            # The first round warms up.
            for _ in range(1 + experiment.scaled(ROUNDS)):
                rounds.append([await step(it.workspace, it.flags) for it in developers])
                await asyncio.sleep(PAUSE_S)
            medians = [median(times) for times in zip(*rounds[1:], strict=True)]
            for developer, usual_s in zip(developers, medians, strict=True):
                details = [f"{usual_s / medians[-1]:.2f} times the limit"]
                if developer.site.has_bucket and step is not Workspace.chain:
                    async with developer.site.slower_writes():
                        slower_s = await step(developer.workspace, developer.flags)
                    details.append(f"waits for {max(0, slower_s - usual_s) / SLOWER_S:.0f} writes of the bucket")
                if step is Workspace.nothing:
                    details.append(f"{await round_trips_for_nothing(developer, usual_s):.0f} round trips")
                experiment.report(f"{case}, {developer.site.title}", f"{usual_s:.2f} s", "; ".join(details))


async def round_trips_for_nothing(developer: Developer, usual_s: float) -> float:
    async with link(developer.site.front.port, ROUND_TRIP_MS + 1000 * SLOWER_S) as port:
        for _ in range(2):
            slower_s = await developer.workspace.nothing(developer.site.bazel_flags(port))
            await asyncio.sleep(10 * SLOWER_S)
    return max(0, slower_s - usual_s) / SLOWER_S
