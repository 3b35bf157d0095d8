"""Six nodes in three zones run actions that read each other's outputs."""

import time

from ..actions import Action, Digest
from ..runner import Run
from ..slow_cluster import new_cluster
from ..tasks import map_concurrently

COUNT = 200
OUTPUT_BYTES = 500_000
INPUTS = 4
ZONES = ("a", "b", "c")
AT_ONCE = 24


async def measure(run: Run) -> None:
    for number, (case, flags) in enumerate([("three zones", []), ("with `--write_back`", ["--write_back"])]):
        await measure_with(run, str(number), case, flags)


async def measure_with(run: Run, name: str, case: str, flags: list[str]) -> None:
    count = run.scaled(COUNT, least=INPUTS)
    async with new_cluster(run.setup, name, *flags) as cluster:
        for zone in ZONES:
            await cluster.add_nodes(2, 2, flags=[f"--zone={zone}"])
        nodes = cluster.running()
        client = cluster.client(nodes[0])
        began = time.time()
        outputs: list[Digest] = []
        for stage in range(3):
            actions = []
            for index in range(count):
                inputs = {f"in{step}": outputs[(index + step) % count] for step in range(INPUTS if outputs else 0)}
                actions.append(Action(f"head -c {OUTPUT_BYTES} /dev/urandom >out # {stage} {index}", inputs, ["out"]))
            outputs = [result.outputs["out"] for result in await map_concurrently(client.build, actions, AT_ONCE)]
        counters = [(await node.cluster_page())["peers"] for node in nodes]
        same, other = (sum(peers[key] for peers in counters) for key in ("same_zone_bytes", "other_zone_bytes"))
        read = (await cluster.bucket.traffic(began)).read_bytes()
        details = f"{other / 1e6:.1f} MB between zones, {same / 1e6:.0f} MB within them, {read / 1e6:.0f} MB from the bucket"
        run.report(case, f"{other / (same + other + read):.1%} of the bytes cross zones", details)
