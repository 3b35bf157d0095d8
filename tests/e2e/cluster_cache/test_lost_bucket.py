"""A node that cannot use the bucket obeys what the others store there, and spares Bazel's retries."""

# mypy: allow-untyped-decorators

import asyncio
import hashlib
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from lab.actions import Action
from lab.cluster import Cluster
from lab.loopback import HOST, exchange
from lab.node import Node
from lab.project import Project
from lab.protos import reapi
from lab.s3_server import SILENCE
from lab.slow_bucket import SlowBucket, slow_bucket
from lab.tasks import wait_until

pytestmark = [pytest.mark.parametrize("write_back", [True]), pytest.mark.warns("BUCKET_FAILS")]
ADMIN = "bbb_admin"
POLICY = f"""
[tokens]
"admin/1" = "{hashlib.sha256(ADMIN.encode()).hexdigest()}"

[[rule]]
token = "admin/*"
rights = ["upload", "pages", "metrics", "admin"]

[[rule]]
token = "ci/*"
rights = ["upload"]
"""
OUTAGE_S = 60


@pytest.fixture
async def bucket() -> AsyncIterator[SlowBucket]:
    async with slow_bucket() as bucket:
        yield bucket


async def start(cluster: Cluster, work: Path, count: int) -> list[Node]:
    (work / "policy.toml").write_text(POLICY)
    cluster.flags.append(f"--policy={work}/policy.toml")
    nodes = [cluster.new_node(0) for _ in range(count)]
    for node in nodes:
        node.headers = {"x-build-key": ADMIN}
    await cluster.start(nodes)
    return nodes


async def send(node: Node, method: str, path: str, body: bytes | None = None, token: str = ADMIN) -> tuple[int, str]:
    status, answer = await asyncio.to_thread(exchange, HOST, node.port, method, path, body, {"x-build-key": token})
    return status, answer.decode(errors="replace")


async def command(node: Node, method: str, path: str, body: bytes | None = None) -> str:
    status, answer = await send(node, method, path, body)
    assert status == 200, answer
    return answer.strip()


async def status_for(node: Node, token: str) -> int:
    return (await send(node, "GET", "/access/whoami", token=token))[0]


async def store_result(node: Node, name: str) -> str:
    path = f"/ac/{Action(name).digest.hash}"
    assert (await send(node, "PUT", path, reapi.ActionResult(stdout_raw=name.encode()).SerializeToString()))[0] == 200
    return path


@pytest.mark.parametrize("fault", [403, pytest.param(SILENCE, marks=pytest.mark.release)])
async def test_it_obeys_revocations_cutoffs_and_bans(cluster: Cluster, bucket: SlowBucket, work: Path, fault: int) -> None:
    healthy, sick = await start(cluster, work, 2)
    await bucket.refuse(sick.name, fault)
    tokens = [await command(healthy, "PUT", f"/access/tokens?name=ci/{name}") for name in ("leaked", "other")]
    assert [await status_for(sick, token) for token in tokens] == [200, 200]
    assert "2 of 2 nodes have confirmed" in await command(healthy, "DELETE", "/access/tokens?name=ci/leaked")
    assert [await status_for(sick, token) for token in tokens] == [401, 200]
    await command(healthy, "PUT", "/distrust", b"2020-01-01T00:00:00Z")
    assert "written before 2020-01-01T00:00:00Z" in await command(sick, "GET", "/distrust")

    async def knows_the_ban() -> bool:
        return "the tool 0123 differed" in await command(sick, "GET", "/distrust")

    await bucket.write("cold-tools/v1/0123.json", b"{}")
    await wait_until("the node knows the ban", knows_the_ban, 60)


async def test_it_serves_no_distrusted_result(cluster: Cluster, bucket: SlowBucket, work: Path) -> None:
    healthy, sick = await start(cluster, work, 2)
    token = await command(healthy, "PUT", "/access/tokens?name=ci/leaked")
    await bucket.refuse(sick.name, 403)
    assert await status_for(sick, token) == 200
    # Over gRPC, because HTTP names an action without its size, which only a recent copy of the bucket's index can tell.
    leaked, admin = cluster.client(sick, token), cluster.client(sick, ADMIN)
    one, two = Action("one"), Action("two")

    async def hits() -> list[Action]:
        return [action for action in (one, two) if await admin.look_up(action)]

    # Once the other node has uploaded its replica, the sick one would need the bucket for the result.
    async with bucket.refusing_packs():
        await leaked.store_result(one, {})
        await admin.store_result(two, {})
        assert await hits() == [one, two]
        for method, path, expected in [
            ("PUT", "/distrust/writer?identity=ci/leaked", [two]),
            ("PUT", "/distrust", []),
            ("DELETE", "/distrust", [two]),
        ]:
            await command(healthy, method, path, b"now")
            assert await hits() == expected, f"{method} {path}"


@pytest.mark.release
async def test_it_learns_from_a_peer_that_it_cannot_admit(cluster: Cluster, bucket: SlowBucket, work: Path) -> None:
    """That is the case while the nodes are restarted with a new key for the bucket."""
    healthy, sick = await start(cluster, work, 2)
    token = await command(healthy, "PUT", "/access/tokens?name=ci/leaked")
    assert await status_for(sick, token) == 200
    kept, removed = Action("kept"), Action("removed")
    client = cluster.client(sick, ADMIN)
    await client.upload_inputs([kept, removed])
    await bucket.refuse(sick.name, 403)
    await store_result(healthy, "removed")
    await healthy.stop()
    # Nobody has a copy of these, so they stay pending.
    paths = [await store_result(sick, name) for name in ("kept", "removed")]
    await healthy.start([sick])
    await command(healthy, "DELETE", "/access/tokens?name=ci/leaked")

    async def is_refused() -> bool:
        return await status_for(sick, token) == 401

    await wait_until("the token is refused", is_refused, 120)
    assert await sick.members() <= {sick.name}

    async def is_uploaded() -> bool:
        return await healthy.pending() == 0

    assert "removed the entry" in await command(healthy, "DELETE", paths[1])
    await wait_until("the removal is in the bucket", is_uploaded, 60)
    # During an outage, a lookup that takes long is a miss.
    await wait_until("the other result is served", lambda: client.look_up(kept), 120)
    assert await client.look_up(removed) is None


@pytest.mark.release
async def test_refusals_do_not_use_up_the_retries_of_bazel(cluster: Cluster, bucket: SlowBucket, library: Project) -> None:
    node = await cluster.add_node(2)
    await library.build(node.url, "--nobuild", "--remote_download_minimal", "//:some")
    await bucket.refuse(node.name, 403)
    build = asyncio.create_task(library.build(node.url, "--remote_retries=3", "//:some"))
    # The length of the outage. Three retries of calls that fail at once take a second.
    await asyncio.wait([build], timeout=OUTAGE_S)
    await bucket.admit(node.name)
    assert (await asyncio.wait_for(build, 300)).remote > 0
