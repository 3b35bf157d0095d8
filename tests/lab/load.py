"""The workloads of the subcommand `bench` on a cluster, beside the last release. `scripts/bench load` describes it."""

import json
from contextlib import AsyncExitStack
from functools import partial

from . import processes, runner
from .actions import Action
from .runner import Run
from .slow_cluster import Setup, new_cluster
from .tasks import map_concurrently
from .waits.site import releases

WORKLOADS = {
    "cache": "find-missing,batch,write-1,read-1,get-result,miss-result,update-result",
    "actions": "execute-noop,execute-cached,execute-inputs-1000,build-like",
}


async def compare(workloads: str, run: Run) -> None:
    async with AsyncExitStack() as stack:
        fronts, others = [], []
        for name, release in zip(("old", "new"), await releases(run), strict=True):
            setup = Setup(release.binary, run.setup.folder)
            cluster = await stack.enter_async_context(new_cluster(setup, name, "--write_back", "--memory=1GiB", "--cache_size=8GiB"))
            front, *workers = await cluster.add_nodes(0, 4, 4)
            # A worker looks at its tools before its first action.
            await map_concurrently(cluster.client(front).build, [Action(f"sleep 1 # {number}") for number in range(8)], 8)
            fronts.append(front)
            others += [f"--also_pid={worker.pid}" for worker in workers]
        old, new = fronts
        results = run.setup.folder / "results.json"
        servers = [new.url, f"--server_pid={new.pid}", f"--vs={old.url}", f"--vs_pid={old.pid}", *others]
        sizes = ["--sizes=1KiB,1MiB", "--concurrency=8", "--duration=1", "--write_bytes=64MiB", f"--runs={run.scaled(5)}"]
        await processes.run(run.setup.binary, "bench", *servers, *sizes, f"--only={workloads}", f"--json={results}")
        series = json.loads(results.read_text())["workloads"]
    for ours, theirs in zip(series[::2], series[1::2], strict=True):
        assert not any(measurement["failures"] for measurement in ours["runs"] + theirs["runs"]), ours["workload"]
        new_ms, old_ms = (side["medians"]["server_cpu_ms_per_call"] + side["medians"]["also_cpu_ms_per_call"] for side in (ours, theirs))
        speed = ours["medians"]["calls_per_second"] / theirs["medians"]["calls_per_second"]
        details = f"{new_ms:.3g} ms against {old_ms:.3g}, with {speed:.2f} of the throughput"
        run.report(ours["workload"], f"{new_ms / old_ms:.2f} of the last release's CPU time", details)


if __name__ == "__main__":
    runner.main("scripts/bench load", {name: partial(compare, workloads) for name, workloads in WORKLOADS.items()})
