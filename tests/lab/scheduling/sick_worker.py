"""One of three workers is sick while a build runs actions of 1 s."""

import time

from ..actions import Action
from ..runner import Run
from ..slow_cluster import new_cluster
from ..tasks import map_concurrently

COUNT = 120
AT_ONCE = 24
SLOTS = 4
TIMEOUT_S = 30
# Commands inherit this limit, and so know that they are on the sick worker.
MARK = "98765"
LOST_BUCKET = "has lost the bucket"
SYMPTOMS = {"is healthy": "true", "fails everything": "exit 1", "is 20 times slower": "sleep 19", "hangs": "sleep 999", LOST_BUCKET: "true"}


async def measure(run: Run) -> None:
    count = run.scaled(COUNT, least=AT_ONCE)
    for number, (case, symptom) in enumerate(SYMPTOMS.items()):
        async with new_cluster(run.setup, str(number)) as cluster:
            front, *_ = await cluster.add_nodes(0, SLOTS, SLOTS)
            (sick,) = await cluster.add_nodes(SLOTS, prelude=f"ulimit -t {MARK}")
            if case == LOST_BUCKET:
                await cluster.bucket.refuse(sick.name)
            script = f"if test $(ulimit -t) = {MARK}; then {symptom}; fi; sleep 1"
            actions = [Action(f"{script}; echo {n} >out", outputs=["out"], target=f"//t:{n}", timeout_s=TIMEOUT_S) for n in range(count)]
            began = time.time()
            passed = await map_concurrently(cluster.client(front).passes, actions, AT_ONCE)
            figure = f"{time.time() - began:.1f} s, {passed.count(False)} failed"
            run.report(f"a worker {case}", figure, f"{count} actions; two workers need at least {count / (2 * SLOTS):.0f} s")
