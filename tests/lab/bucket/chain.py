"""The critical path: trivial actions that each need the output of the one before, executed and then as cache hits."""

import time
from statistics import median

from ..actions import Action, Digest
from ..client import Client, Result, WrongAnswer
from ..node import Node
from ..runner import Run
from ..slow_cluster import SlowCluster, new_cluster
from ..traffic import READS, Traffic

LENGTH = 30
QUIET_S = 3
# Of three nodes, the client's has no slots, so that every action crosses nodes.
SLOTS = {"1 node": (4,), "3 nodes": (0, 4, 4)}


async def measure(run: Run) -> None:
    for flags in ([], ["--write_back"]):
        for size, slots in SLOTS.items():
            case = ", ".join([size, *(f"`{flag}`" for flag in flags)])
            async with new_cluster(run.setup, f"{len(slots)}{''.join(flags)}", *flags) as cluster:
                front, *_ = await cluster.add_nodes(*slots)
                await cluster.client(front).build(Action("true"))
                await measure_chain(run, cluster, front, f"a dependent action, {case}", expect_hits=False)
                await cluster.bucket.settle(QUIET_S)
                await measure_chain(run, cluster, front, f"a hit, {case}", expect_hits=True)
                if not flags:
                    await cluster.restart_all()
                    await measure_chain(run, cluster, front, f"a hit after a restart, {case}", expect_hits=True)


async def build_chain(client: Client, length: int) -> list[Result]:
    results = []
    previous: bytes | Digest = b"seed"
    for number in range(length):
        action = Action(f"cat pkg/in >out; echo {number} >>out", {"pkg/in": previous}, ["out"], target=f"//chain:{number}")
        results.append(await client.build(action))
        previous = results[-1].outputs["out"]
    return results


async def measure_chain(run: Run, cluster: SlowCluster, node: Node, case: str, expect_hits: bool) -> None:
    began = time.time()
    results = await build_chain(cluster.client(node), run.scaled(LENGTH, least=3))
    traffic = await cluster.bucket.traffic(began)
    if any(result.is_hit != expect_hits for result in results):
        raise WrongAnswer(f"{case}: {sum(result.is_hit for result in results)} of {len(results)} actions were hits")
    times_ms = [1000 * (result.steps[-1][1] - result.steps[0][0]) for result in results]
    # The bucket cannot tell which writes an action waits for. With --write_back, only the reads are certain to delay it.
    requests = median(in_a_row(result, traffic.of_cache()) for result in results)
    reads = median(in_a_row(result, traffic.of_cache().of_kind(*READS)) for result in results)
    run.report(
        case,
        f"{median(times_ms):.0f} ms, {requests:g} requests in a row ({reads:g} reads)",
        f"medians of {len(results)}; the slowest {max(times_ms):.0f} ms; in all {traffic}",
    )


def in_a_row(result: Result, traffic: Traffic) -> int:
    return sum(len(traffic.between(began, ended).in_a_row()) for began, ended in result.steps)
