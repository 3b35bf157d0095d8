"""Nodes with the settings of `init`, and the credentials that it has written."""

import asyncio
import os
import re
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from ..client import Client
from ..init_files import admin_variables, build_flags
from ..loopback import CHECKOUT, HOST
from ..node import Node
from ..processes import run
from ..runner import Run
from ..slow_bucket import AMAZON
from ..slow_cluster import Setup, SlowCluster, new_cluster

ROUND_TRIP_MS = 30
MBITS = 200
# Writes that take this much longer can be counted from the time of a build.
SLOWER_S = 1.0


@dataclass(frozen=True)
class Release:
    title: str
    binary: Path
    source: Path


@dataclass(frozen=True)
class Site:
    title: str
    release: Release
    cluster: SlowCluster
    front: Node
    has_bucket: bool

    def client(self, port: int = 0, ca: bytes | None = None) -> Client:
        return self.cluster.track(Client(port or self.front.port, self.front.headers["x-build-key"], ca=ca))

    def bazel_flags(self, port: int) -> list[str]:
        text = (self.cluster.folder / "init/bazelrc").read_text().replace(":1234", f":{port}")
        return build_flags(text)

    @asynccontextmanager
    async def slower_writes(self) -> AsyncIterator[None]:
        await self.cluster.bucket.set_latency(replace(AMAZON, write_s=AMAZON.write_s + SLOWER_S))
        yield
        await self.cluster.bucket.set_latency(AMAZON)
        # Or the next measurement would wait for the slow writes.
        await asyncio.sleep(3 * SLOWER_S)


async def releases(experiment: Run) -> list[Release]:
    """The earlier one first."""
    old = Path(os.environ["BBB_OLD_BINARY"])
    version = (await run(old, "--version")).stdout.split()[1]
    return [Release(version, old, Path(os.environ["BBB_OLD_SOURCE"])), Release("this version", experiment.setup.binary, CHECKOUT)]


@asynccontextmanager
async def new_site(experiment: Run, release: Release, has_bucket: bool = True, flags: Sequence[str] = ()) -> AsyncIterator[Site]:
    """A node without slots and two workers, or else one node with all their slots."""
    title = release.title if has_bucket else "one node without a bucket"
    async with new_cluster(Setup(release.binary, experiment.setup.folder), re.sub(r"\W+", "-", title)) as cluster:
        folder = cluster.folder / "init"
        bucket = cluster.bucket.flags if has_bucket else []
        await run(release.binary, "init", f"--dir={folder}", f"--listen={HOST}", *bucket, env={"HOME": str(cluster.folder)})
        cluster.flags = [f"--config={folder}/this-machine.env", "--memory=1GiB", *flags]
        admin = admin_variables(folder)
        nodes = [cluster.new_node(slots) for slots in ((0, 4, 4) if has_bucket else (8,))]
        for node in nodes:
            node.headers["x-build-key"] = admin["BBB_TOKEN"]
        await cluster.start(nodes)
        yield Site(title, release, cluster, nodes[0], has_bucket)


@asynccontextmanager
async def all_sites(experiment: Run) -> AsyncIterator[Sequence[Site]]:
    """The last one is the limit of what a cluster can reach."""
    old, new = await releases(experiment)
    async with AsyncExitStack() as stack:
        kinds = [(old, True), (new, True), (new, False)]
        yield [await stack.enter_async_context(new_site(experiment, *kind)) for kind in kinds]
