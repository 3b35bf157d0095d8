"""The Bazel builds that run while nodes are disturbed."""

import asyncio
import os
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from lab.cluster import Cluster
from lab.node import Node
from lab.project import Project
from lab.settings import CLIENTS
from lab.tasks import wait_until

JOBS = 6
IS_ABSEIL = {"sleeps": False, "abseil": True}[os.environ.get("BBB_PROJECT", "sleeps")]
# Each restart costs a waiting action one of its retries. Compiles vary in length, so some wait through a wave of others.
WAVES, PATIENCE_S = (3, 600) if IS_ABSEIL else (1, 120)
# Bazel's default of 5 gives a node about two seconds to start, which a machine that runs other suites cannot promise.
RETRIES = os.environ.get("BBB_RETRIES", "12")


@asynccontextmanager
async def building(work: Path, url: str) -> AsyncIterator[None]:
    """Builds again and again, without a cache hit. A failed build ends the block."""
    project = Project(CLIENTS / "abseil" if IS_ABSEIL else Path(__file__).with_name("project"), work / "project")
    libraries = 'kind("cc_library", //absl/...) except attr(testonly, 1, //absl/...)'
    targets = (await project.bazel("query", libraries)).split() if IS_ABSEIL else ["//:all"]
    is_wanted = True

    async def build() -> None:
        while is_wanted:
            salt = time.time_ns()
            await project.build(url, f"--jobs={JOBS}", f"--remote_retries={RETRIES}", f"--action_env=SALT={salt}", *targets)
            assert IS_ABSEIL or sum(path.read_text().count(f"{salt} ") for path in project.folder.glob("bazel-bin/?_4.txt")) == 30

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(build())
        yield
        is_wanted = False


async def progresses(node: Node) -> None:
    """Waits until more actions have started than Bazel runs at once, and some are running."""

    async def counts() -> dict[str, Any]:
        # A scheduler that does not answer has no counts.
        return {"granted": 0, "executing": 0, **(await node.cluster_page())["work"]}

    async def has_progressed() -> bool:
        now = await counts()
        return bool(now["granted"] > before + WAVES * JOBS and now["executing"])

    before = (await counts())["granted"]
    await wait_until(f"the build progresses, as {node} sees it", has_progressed, PATIENCE_S)


async def restart(cluster: Cluster, node: Node) -> None:
    """What a service manager does, at a moment when actions run."""
    await progresses(node)
    await node.stop(30)
    await cluster.start([node])
