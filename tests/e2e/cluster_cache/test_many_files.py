# mypy: allow-untyped-decorators

from pathlib import Path

import pytest

from lab.buckets import Proxy
from lab.cluster import Cluster
from lab.processes import run
from lab.settings import BINARY

FILES = 20_000


@pytest.fixture
def bucket(proxy: Proxy) -> Proxy:
    return proxy


async def test_a_save_of_many_files_is_written_back_without_a_warning(cluster: Cluster, proxy: Proxy, work: Path) -> None:
    """Its folder is too large for write-back to list, and the bucket is so slow that its blobs are still pending."""
    node = await cluster.add_node(0)
    (work / "saved/store").mkdir(parents=True)
    for number in range(FILES):
        (work / f"saved/store/{number:0126}").write_text(str(number % 100))
    proxy.inject("latency_ms=1000")
    await run(BINARY, "cache", "save", "key", "store", f"--server={node.url}", f"--directory={work}/saved")
    await cluster.until_uploaded()
    proxy.heal()
    assert "Write-back failed" not in node.log()
    node = await cluster.replace_all(0)
    (work / "restored").mkdir()
    await run(BINARY, "cache", "restore", "key", f"--server={node.url}", f"--directory={work}/restored")
    assert len(list((work / "restored/store").iterdir())) == FILES
