"""The key that a cluster keeps in its bucket."""

import shutil
from pathlib import Path

from lab.cluster import Cluster
from lab.tasks import wait_until


async def test_the_key_outlasts_its_deletion_and_repairs_until_the_operator_changes_it(cluster: Cluster, work: Path) -> None:
    cluster.flags.remove(cluster.key_flag)
    cluster.environment["BBB_TEST_TIMEOUT_SPEEDUP"] = "10"
    await cluster.add_node(0)
    key = work / "bucket/cluster-key/v1/key"
    first = key.read_text()
    shutil.rmtree(work / "bucket/cluster-key")
    await wait_until("the key is back", key.exists, 60)
    await cluster.add_node(0)

    await cluster.stop_all()
    await cluster.bucket_command("check", "--repair")
    await cluster.add_nodes(0, 0)
    assert key.read_text() == first

    await cluster.stop_all()
    shutil.rmtree(work / "bucket/cluster-key")
    await cluster.add_nodes(0, 0)
    assert key.read_text() != first
