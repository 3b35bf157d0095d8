"""Starts and controls the process of `s3_server`."""

import asyncio
import json
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import asdict
from pathlib import Path
from subprocess import PIPE
from urllib.parse import urlencode

from . import loopback
from .s3_server import Latency
from .tasks import wait_until
from .traffic import Request, Traffic

NAME = "lab"
PREFIX = "cluster"
AMAZON = Latency(read_s=0.030, write_s=0.060)
INSTANT = Latency()
MAX_SETTLING_S = 600


class SlowBucket:
    def __init__(self, port: int) -> None:
        self.port = port
        self.flags = [f"--bucket=s3://{NAME}/{PREFIX}", f"--endpoint=http://{loopback.HOST}:{port}", "--region=us-east-1"]
        self.environment: dict[str, str] = {}
        self._latency = INSTANT

    async def set_latency(self, latency: Latency) -> None:
        await loopback.request(self.port, f"/_latency?{urlencode(asdict(latency))}")
        self._latency = latency

    @asynccontextmanager
    async def without_latency(self) -> AsyncIterator[None]:
        """Speeds up a preparation. A node adapts its batching to the latency that it has seen, so do not measure its writes next."""
        latency = self._latency
        await self.set_latency(INSTANT)
        yield
        await self.set_latency(latency)

    async def refuse(self, node: str, status: int = 500) -> None:
        """With the status `SILENCE`, the node gets no answers."""
        await loopback.request(self.port, f"/_refuse?{node}={status}")

    async def admit(self, node: str) -> None:
        await self.refuse(node, 200)

    @asynccontextmanager
    async def refusing_packs(self, is_full: bool = False) -> AsyncIterator[None]:
        """Keeps the writes of --write_back pending."""
        await loopback.request(self.port, f"/_packs?status={400 if is_full else 503}")
        yield
        await loopback.request(self.port, "/_packs?status=200")

    async def advance_clock(self, seconds: float) -> None:
        """Nodes take the time from the bucket. Call this while none runs, or they see their clocks disagree."""
        await loopback.request(self.port, f"/_clock?advance_s={seconds}")

    async def traffic(self, since: float) -> Traffic:
        """The answered requests that began at this Unix time or later."""
        return Traffic(Request(*fields) for fields in json.loads(await loopback.request(self.port, f"/_log?since={since}")))

    async def stored_bytes(self) -> int:
        return int(await loopback.request(self.port, "/_stored"))

    async def settle(self, quiet_s: float) -> None:
        """Waits until the cache has sent no request for this long, so that a count includes the work that nodes defer."""

        async def is_quiet() -> bool:
            return not (await self.traffic(time.time() - quiet_s)).of_cache()

        await asyncio.sleep(quiet_s)
        await wait_until("the bucket is idle", is_quiet, MAX_SETTLING_S)

    async def read(self, key: str) -> bytes:
        return await loopback.request(self.port, f"/{NAME}/{PREFIX}/{key}")

    async def write(self, key: str, data: bytes) -> None:
        await loopback.request(self.port, f"/{NAME}/{PREFIX}/{key}", "PUT", data)


@asynccontextmanager
async def slow_bucket() -> AsyncIterator[SlowBucket]:
    """An empty bucket, without latency until it is set."""
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", f"{__package__}.s3_server", cwd=Path(__file__).parents[1], stdin=PIPE, stdout=PIPE
    )
    try:
        assert process.stdout
        yield SlowBucket(int(await process.stdout.readline()))
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()
