"""The trends of 30 days, with a tenth and with all of a company's builds.

The page reads the builds' rows, and hourly sums of the actions. A sample of each hour's actions gives as many sums as all would.
"""

import time
from itertools import islice
from statistics import median

from .. import loopback
from ..runner import Run
from ..slow_cluster import new_cluster
from .company import BUILD_S, Wave
from .journal import NODE_FLAGS, Journal

DAYS = 30
DAY_S = 86400
PEAK_S = 8 * 3600
WAVES_PER_DAY = PEAK_S // BUILD_S
SAMPLED_ROWS = 200
SAMPLES = 5


async def measure(run: Run) -> None:
    today = int(time.time()) // DAY_S
    for waves_per_day in (run.scaled(WAVES_PER_DAY) // 10 + 1, run.scaled(WAVES_PER_DAY, least=2)):
        async with new_cluster(run.setup, str(waves_per_day), *NODE_FLAGS, f"--insight_keep={DAYS + 2}d") as cluster:
            journal = Journal(cluster)
            async with cluster.bucket.without_latency():
                for midnight in range((today - DAYS) * DAY_S, today * DAY_S, DAY_S):
                    waves = [Wave(midnight + number * PEAK_S // waves_per_day) for number in range(waves_per_day)]
                    actions = [row for wave in waves for row in islice(wave.action_rows(wave.seconds.start), SAMPLED_ROWS)]
                    await journal.write("actions", midnight + PEAK_S, actions)
                    await journal.write("invocations", midnight + PEAK_S, [row for wave in waves for row in wave.build_rows()])
                await journal.compact()
            began = time.time()
            (node,) = await cluster.add_nodes(0)
            await journal.wait_for_index(node)
            loaded_s = time.time() - began
            times_s = []
            for _ in range(SAMPLES):
                began = time.time()
                await loopback.request(node.port, f"/trends?days={DAYS}")
                times_s.append(time.time() - began)
            details = f"the first time {times_s[0]:.2f} s; a new node has all days after {loaded_s:.0f} s"
            run.report(f"{journal.rows['invocations']:,} builds: trends over {DAYS} days", f"{median(times_s):.2f} s", details)
