"""No output may differ from that of a local build, and the build after a failed one must pass."""

# mypy: allow-untyped-decorators

import asyncio
import re
import subprocess
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from pathlib import Path

import pytest

from lab.buckets import NAME, S3Server, s3_server
from lab.cluster import Cluster
from lab.ledger import Ledger
from lab.node import Node
from lab.processes import run
from lab.project import Build, Project
from lab.tasks import wait_until

SOURCES = 8


@pytest.fixture
def bucket(work: Path) -> Iterator[S3Server]:
    # MinIO compares a quota with what its scanner has last counted.
    with s3_server("minio", work / "s3", MINIO_SCANNER_SPEED="fastest") as server:
        yield server


class Developer:
    """Edits and builds, through each node in turn."""

    def __init__(self, cluster: Cluster, work: Path) -> None:
        self.failed_builds = 0
        self._cluster = cluster
        self._builds = 0
        self._remote, self._local = (Project(Path(__file__).with_name("project"), work / name) for name in ("remote", "local"))
        for number in range(SOURCES):
            self._edit(number)

    @property
    def next_node(self) -> Node:
        return self._cluster.nodes[self._builds % 3]

    async def build(self, code: int | None = 0) -> Build:
        node, self._builds = self.next_node, self._builds + 1
        return await self._remote.build(node.url, "--remote_download_all", "//:program", code=code)

    async def round(self, trouble: Awaitable[None] | None = None) -> None:
        """After a failure, the trouble must end before the next build."""
        self._edit(self._builds)
        build = await self.build(code=None)
        if not build.has_passed:
            self.failed_builds += 1
            if trouble:
                await trouble
            build = await self.build()
        assert build.outputs == (await self._local.build_locally("//:program")).outputs

    def _edit(self, number: int) -> None:
        for project in (self._remote, self._local):
            (project.folder / f"{number % SOURCES}.txt").write_text(f"{self._builds * 1_000_000 + number}\n")


async def delete(bucket: S3Server, pattern: str, step: int = 1) -> None:
    """Deletes the objects whose keys match, or with a step only some of them."""

    def keys() -> list[str]:
        return [key for key in bucket.sizes() if re.match(pattern, key)]

    # Index pages appear with the first checkpoint.
    await wait_until(f"the bucket has {pattern}", keys, 60)
    for key in keys()[::step]:
        await asyncio.to_thread(bucket.delete, key)


async def clean_disks(cluster: Cluster, *conditions: str) -> None:
    """A folder that a node fills meanwhile stays, so `find` may complain."""
    assert (
        await run("find", *(node.cache for node in cluster.nodes), "-mindepth", "1", *conditions, "-delete", "-print", code=None)
    ).stdout


async def reach_quota(cluster: Cluster, bucket: S3Server, developer: Developer, ledger: Ledger) -> None:
    """Nothing in the bucket is old enough to expire."""

    def refuses_writes() -> bool:
        try:
            bucket.put("trial", b"x")
        except subprocess.CalledProcessError:
            return True
        return False

    await ledger.write(cluster.nodes[0], 1, 10, f"--blob_bytes={8 << 20}")
    quota = sum(bucket.sizes().values()) * 99 // 100
    bucket.request(
        "PUT", f"minio/admin/v3/set-bucket-quota?bucket={NAME}", body=b'{"quota":%d,"size":%d,"quotatype":"hard"}' % (quota, quota)
    )
    await wait_until("MinIO refuses writes", refuses_writes, 180)
    await developer.round()
    logs = "".join(node.log() for node in cluster.nodes)
    assert re.search("New health finding.*bucket_full", logs)
    assert "The bucket is full; deleting the least recently used" in logs
    assert sum(bucket.sizes().values()) >= quota // 2, "most of the cache is left"
    await developer.round()


async def test_builds_stay_right_through_every_trouble(cluster: Cluster, bucket: S3Server, ledger: Ledger, work: Path) -> None:
    async def repair() -> None:
        await cluster.bucket_command("check", "--repair")

    async def is_undamaged() -> bool:
        return (await cluster.bucket_command("check", code=None)).code == 0

    await cluster.add_nodes(2, 2, 2)
    developer = Developer(cluster, work)
    await developer.round()
    assert developer.failed_builds == 0
    troubles: dict[str, Callable[[], Coroutine[None, None, None]]] = {
        "some packs": lambda: delete(bucket, "v2/packs/", step=3),
        "all packs": lambda: delete(bucket, "v2/packs/"),
        "pages": lambda: delete(bucket, "v2/index/"),
        "state": lambda: delete(bucket, "v2/(state/|changed)"),
        "markers": lambda: delete(bucket, "v1/meta/"),
        "a repair": repair,
        "empty folders": lambda: clean_disks(cluster, "-type", "d", "-empty"),
        "disks": lambda: clean_disks(cluster),
        "everything": lambda: delete(bucket, "."),
    }
    for name, cause in troubles.items():
        print(f"The trouble is: {name}")
        trouble = asyncio.create_task(cause())
        await developer.round(trouble)
        await trouble
        await developer.round()
        # The next build goes through a node with an empty disk.
        await (replaced := developer.next_node).stop(30)
        replaced.lose()
        await replaced.start(cluster.running())
        await developer.round()
    await reach_quota(cluster, bucket, developer, ledger)
    await developer.round()
    assert (await developer.build()).hits == SOURCES + 1
    await wait_until("the bucket has no damage", is_undamaged, 90)
    print(f"{developer.failed_builds} builds failed")
