"""A cluster whose bucket is as slow as Amazon's, and logs every request."""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from .cluster import Cluster
from .slow_bucket import AMAZON, INSTANT, SlowBucket, slow_bucket


@dataclass(frozen=True)
class Setup:
    binary: Path
    folder: Path  # Each cluster gets a folder below it, in which the nodes' logs and disks stay.


class SlowCluster(Cluster):
    def __init__(self, binary: Path, folder: Path, bucket: SlowBucket, flags: Sequence[str]) -> None:
        super().__init__(binary, folder, bucket, flags)
        self.bucket = bucket

    async def restart_all(self, downtime_s: float = 0) -> None:
        """Stops all nodes, moves the bucket's clock ahead by the downtime, and starts them again with their disks."""
        nodes = self.running()
        await self.stop_all()
        await self.bucket.advance_clock(downtime_s)
        await self.start(nodes)

    async def close(self) -> None:
        """Stops the nodes, and writes the bucket's log to `requests.tsv`."""
        try:
            await super().close()
        finally:
            with (self.folder / "requests.tsv").open("w") as log:
                for request in await self.bucket.traffic(since=0):
                    print(*request, sep="\t", file=log)


@asynccontextmanager
async def new_cluster(setup: Setup, name: str, *flags: str) -> AsyncIterator[SlowCluster]:
    """An empty bucket, and no node yet. All nodes get the flags."""
    async with slow_bucket() as bucket:
        await bucket.set_latency(AMAZON)
        cluster = SlowCluster(setup.binary, setup.folder / name, bucket, flags)
        try:
            yield cluster
        finally:
            try:
                await bucket.set_latency(INSTANT)
            finally:
                await cluster.close()
