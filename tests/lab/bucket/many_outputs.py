"""One action with many small outputs: the time and the writes from the end of its command until the client has the result."""

import time
from statistics import median

from ..actions import Action
from ..client import Client, WrongAnswer
from ..runner import Run
from ..scheduling.external import TOKEN, cluster_with_policy
from ..slow_cluster import SlowCluster

OUTPUTS = 3000
ROUNDS = 3


async def measure(run: Run) -> None:
    count = run.scaled(OUTPUTS)
    async with cluster_with_policy(run) as cluster:
        front, member, _ = await cluster.add_nodes(0, 1, 0)
        external = await cluster.add_external_worker(front.port, 1, TOKEN)
        client = cluster.client(front)
        for case, worker in {"a member": member.name, "an external worker": f"{external.name}@worker"}.items():
            times_s, writes = zip(*[await store_outputs(cluster, client, worker, count) for _ in range(ROUNDS)], strict=True)
            result = f"{median(times_s):.1f} s, {median(writes):g} writes in a row"
            run.report(f"{count:,} outputs of {case}", result, f"medians of {ROUNDS}")


async def store_outputs(cluster: SlowCluster, client: Client, worker: str, count: int) -> tuple[float, int]:
    """Returns the seconds, and how many writes of packs followed each other."""
    script = f"for n in $(seq {count}); do echo {time.time()} $n >o$n; done"
    action = Action(script, {}, [f"o{n}" for n in range(1, count + 1)], {"worker-name": worker})
    await client.upload(action.blobs.values())
    result = await client.execute(action)
    took_s = time.time() - result.command_ended
    traffic = await cluster.bucket.traffic(result.command_ended)
    if len(result.outputs) != count or await client.find_missing(result.outputs.values()):
        raise WrongAnswer("some outputs are missing")
    return took_s, len(traffic.of_kind("PUT").in_area("packs").in_a_row())
