"""What three of Bazel's flags gain or cost, in three of its versions, next to the cluster and behind a long link."""

import asyncio
from statistics import median

from ..link import link
from ..runner import Run
from .builds import PAUSE_S
from .site import MBITS, ROUND_TRIP_MS, new_site, releases
from .workspace import Workspace, new_workspace

VERSIONS = (7, 8, 9)
ROUNDS = 3
# The step that a flag speeds up, the flag, and Bazel's default.
TRIALS = [
    (Workspace.edit_and_download, "--remote_cache_compression", "--noremote_cache_compression"),
    (Workspace.wide, "--noexperimental_throttle_remote_action_building", "--experimental_throttle_remote_action_building"),
    (Workspace.nothing, "--bes_upload_mode=fully_async", "--bes_upload_mode=wait_for_upload_complete"),
]


async def measure(experiment: Run) -> None:
    _, release = await releases(experiment)
    async with new_site(experiment, release) as site, link(site.front.port, ROUND_TRIP_MS, MBITS) as far_port:
        for version in VERSIONS:
            async with new_workspace(version, site.cluster.folder / f"bazel-{version}") as workspace:
                for step, flag, default in TRIALS:
                    await step(workspace, site.bazel_flags(site.front.port))
                    for place, port in {"near": site.front.port, "far": far_port}.items():
                        times: dict[str, list[float]] = {default: [], flag: []}
                        for choice in [default, flag] * experiment.scaled(ROUNDS):
                            await asyncio.sleep(PAUSE_S)
                            times[choice].append(await step(workspace, [*site.bazel_flags(port), choice]))
                        figure = f"{median(times[flag]):.2f} s instead of {median(times[default]):.2f} s"
                        experiment.report(f"`{flag}`, Bazel {version}, {place}", figure, f"medians of {len(times[flag])}")
