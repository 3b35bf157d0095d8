"""One action with many small outputs: the time from the end of its command until the client has the result."""

import time

from ..actions import Action
from ..client import WrongAnswer
from ..cluster import new_cluster
from ..runner import Run

OUTPUTS = 5000


async def measure(run: Run) -> None:
    count = run.scaled(OUTPUTS)
    action = Action(f"for n in $(seq {count}); do echo output $n >o$n; done", outputs=[f"o{n}" for n in range(1, count + 1)])
    for size, slots in {"1 node": (4,), "3 nodes": (0, 4, 4)}.items():
        async with new_cluster(run.setup, str(len(slots))) as cluster:
            front, *_ = await cluster.add_nodes(*slots)
            client = cluster.client(front)
            await client.upload(action.blobs.values())
            result = await client.execute(action)
            took_s = time.time() - result.command_ended
            traffic = await cluster.bucket.traffic(result.command_ended)
            if len(result.outputs) != count or await client.find_missing(result.outputs.values()):
                raise WrongAnswer("some outputs are missing")
            run.report(f"{count:,} outputs, from the command's end to the result, {size}", f"{took_s:.1f} s", traffic)
