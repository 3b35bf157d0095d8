# mypy: allow-untyped-decorators

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from lab.buckets import Bucket
from lab.cluster import Cluster
from lab.init_files import admin_variables
from lab.loopback import HOST
from lab.processes import run
from lab.settings import BINARY

from .site import Site
from .tab import open_tab


@pytest.fixture
async def site(cluster: Cluster, bucket: Bucket, work: Path, gates: Path) -> AsyncIterator[Site]:
    """A developer who has made none of the builds is signed in."""
    await run(BINARY, "init", f"--dir={work}/init", f"--listen={HOST}", *bucket.flags, env={"HOME": str(work)})
    secret = admin_variables(work / "init")["BBB_TOKEN"]
    cluster.flags = [f"--config={work}/init/this-machine.env", "--memory=2GiB", f"--sandbox_folder={gates}"]
    nodes = [cluster.new_node(1) for _ in range(2)]
    for node in nodes:
        node.headers["x-build-key"] = secret
    await cluster.start(nodes)
    with open_tab(f"http://{HOST}:{nodes[1].port}", work / "screenshots") as tab:
        site = Site(nodes, tab, work, secret)
        await tab.sign_in(await site.token("dev/reader"))
        yield site
