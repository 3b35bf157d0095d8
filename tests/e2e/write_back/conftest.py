# mypy: allow-untyped-decorators

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from lab.init_files import admin_variables
from lab.loopback import HOST
from lab.processes import run
from lab.settings import BINARY
from lab.slow_bucket import AMAZON, slow_bucket
from lab.slow_cluster import SlowCluster

from .site import Site


@pytest.fixture
async def site(work: Path, seed: int) -> AsyncIterator[Site]:
    """No node runs yet."""
    async with slow_bucket() as bucket:
        await bucket.set_latency(AMAZON)
        cluster = SlowCluster(BINARY, work / "nodes", bucket, [])
        await run(BINARY, "init", f"--dir={work}/init", f"--listen={HOST}", *bucket.flags, env={"HOME": str(work)})
        cluster.flags = [f"--config={work}/init/this-machine.env", "--drain_timeout=1s"]
        yield Site(cluster, admin_variables(work / "init")["BBB_TOKEN"])
        cluster.kill_all()
        await cluster.close()
