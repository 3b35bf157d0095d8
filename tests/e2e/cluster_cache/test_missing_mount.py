"""A folder as the bucket, whose share is not mounted when a node starts."""

# mypy: allow-untyped-decorators

import re
import subprocess
from pathlib import Path

from lab.buckets import Folder
from lab.cluster import Cluster
from lab.processes import mount_tmpfs, run


async def test_a_node_uses_no_other_bucket_unless_told_to(cluster: Cluster, folder_bucket: Folder) -> None:
    node = await cluster.add_node(0)
    await node.stop()
    mount_tmpfs(folder_bucket.path)
    refusal = await node.refusal()
    advice = re.search(r"had a bucket at the last start.*delete (\S+)", refusal.stderr)
    assert refusal.code != 0 and advice, refusal.stderr
    flags = [*folder_bucket.flags, *map("=".join, node.defaults.items())]
    doctor = await run(node.binary, "doctor", *flags, code=None, env=node.environment)
    assert doctor.code != 0 and "had a bucket" in doctor.stdout
    assert list(folder_bucket.path.iterdir()) == []

    subprocess.run(["umount", folder_bucket.path], check=True)
    await node.start()
    await node.stop()
    assert node.log().count("Starting a new bucket") == 1

    mount_tmpfs(folder_bucket.path)
    await (await cluster.add_lone_node(0)).stop()
    assert "and has another now" in (await node.refusal()).stderr
    Path(advice[1]).unlink()
    await node.start()
