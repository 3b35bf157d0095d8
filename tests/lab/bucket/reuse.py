"""The CPU time that a warm node spends on a reused action with 50,000 inputs, of which the command reads 1 %.

Each action differs from the first in one file that is not read. A plain cache hit is the yardstick.
"""

import statistics

from ..actions import Action, Tree
from ..client import WrongAnswer
from ..runner import Run
from ..slow_cluster import new_cluster
from .cold_worker import small_files

FILES = 50_000
ROUNDS = 21


async def measure(run: Run) -> None:
    files = small_files(run.scaled(FILES))
    library = Tree(files)
    script = f"cd library && cat {' '.join(list(files)[::101])} >../out"
    first, *others = [Action(script, {"library": library, "src/a/unread": b"%d" % number}, ["out"]) for number in range(ROUNDS + 1)]

    async with new_cluster(run.setup, "cluster", "--reuse=on", "--recheck_every=0") as cluster:
        [node] = await cluster.add_nodes(1)
        client = cluster.client(node)
        await client.upload(library.blobs.values())
        await client.upload_inputs([first, *others])
        original = await client.execute(first)
        for case in ["a reuse", "a cache hit"]:
            times_ms = []
            for action in others:
                before_s = node.cpu_s()
                result = await client.execute(action)
                times_ms.append(1000 * (node.cpu_s() - before_s))
                if not result.is_hit or result.outputs != original.outputs:
                    raise WrongAnswer(f"{case}: {result}")
            run.report(
                f"{case} among {len(files):,} inputs",
                f"{statistics.median(times_ms):.1f} ms of CPU",
                f"the median of {len(times_ms)}; at most {max(times_ms):.1f} ms",
            )
