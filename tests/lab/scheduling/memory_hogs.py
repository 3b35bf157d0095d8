"""Actions without hints that each hold 40 % of their worker's memory. Needs the right to make a cgroup below its own."""

import asyncio
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from ..actions import Action
from ..runner import Run
from ..slow_cluster import new_cluster

LIMIT_MIB = 1024
COUNT = 16
HOLD_S = 3
FITTING = 2
# dd holds its buffer while the pipe is full. The count is short if it was killed.
SCRIPT = f"""dd if=/dev/zero bs={LIMIT_MIB * 4 // 10}M count=1 2>/dev/null |
    {{ head -c1 >/dev/null; sleep {HOLD_S}; test $(head -c 300000 | wc -c) = 300000; }}"""


async def measure(run: Run) -> None:
    with memory_group() as group:
        async with new_cluster(run.setup, "cluster") as cluster:
            (front,) = await cluster.add_nodes(0)
            await cluster.add_nodes(8, prelude=f"echo $$ >{group}/cgroup.procs")
            for case in ["the first build", "the second build"]:
                actions = [Action(SCRIPT, {"in": f"{case} {n}".encode()}, target=f"//hog:{n}") for n in range(run.scaled(COUNT, least=4))]
                granted = (await front.cluster_page())["work"]["granted"]
                began = time.time()
                passed = await asyncio.gather(*map(cluster.client(front).passes, actions))
                took = time.time() - began
                again = (await front.cluster_page())["work"]["granted"] - granted - len(actions)
                ratio = took / (len(actions) / FITTING * HOLD_S)
                run.report(
                    case, f"{passed.count(False)} failed, {ratio:.2f} times the best possible", f"{took:.1f} s; {again} further grants"
                )


@contextmanager
def memory_group() -> Iterator[Path]:
    lines = [line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines()]
    version_1 = [f"memory{path}" for _, controllers, path in lines if "memory" in controllers.split(",")]
    parent, limit = (version_1[0], "memory.limit_in_bytes") if version_1 else (lines[-1][2], "memory.max")
    group = Path(f"/sys/fs/cgroup/{parent}/lab-{os.getpid()}")
    group.mkdir()
    try:
        (group / limit).write_text(str(LIMIT_MIB << 20))
        yield group
    finally:
        for folder, _, _ in os.walk(group, topdown=False):
            Path(folder).rmdir()
