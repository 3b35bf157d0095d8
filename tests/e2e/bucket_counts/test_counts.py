"""The folder of each cluster has the bucket's log, requests.tsv."""

# mypy: allow-untyped-decorators

import random
import signal
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from lab.actions import Action, Tree
from lab.bucket.chain import build_chain
from lab.bucket.cold_worker import small_files
from lab.node import Node
from lab.processes import run
from lab.settings import BINARY
from lab.slow_cluster import Setup, SlowCluster, new_cluster
from lab.tasks import wait_until
from lab.traffic import Traffic

CHAIN_LENGTH = 5
# BATCH_INTERVAL of the crate bbb-bucket-packs.
SPOT_CHECK_INTERVAL_S = 30
# Poll::MAX_AGE of the crate bbb-bucket-errors.
POLL_MAX_AGE_S = 4


@pytest.fixture
async def cluster(work: Path) -> AsyncIterator[SlowCluster]:
    async with new_cluster(Setup(BINARY, work), "nodes") as cluster:
        yield cluster


async def count_hits(cluster: SlowCluster, node: Node) -> int:
    return sum(result.is_hit for result in await build_chain(cluster.client(node), CHAIN_LENGTH))


def without_spot_checks(traffic: Traffic, first_lookup: float) -> Traffic:
    """Leaves out the one HEAD of a pack that each node sends on a timer, in each interval after its first lookup."""
    last_check: dict[str, float] = {}
    checks = set()
    for request in traffic.of_kind("HEAD").in_area("packs"):
        if request.began >= last_check.get(request.node, first_lookup) + SPOT_CHECK_INTERVAL_S:
            last_check[request.node] = request.began
            checks.add(request)
    return Traffic(request for request in traffic if request not in checks)


async def test_an_action_needs_few_writes_and_a_hit_no_request(cluster: SlowCluster) -> None:
    front, *_ = await cluster.add_nodes(0, 1, 1)
    began = time.time()
    assert await count_hits(cluster, front) == 0
    traffic = await cluster.bucket.traffic(began)
    # Two on an idle machine. On a busy one, the inputs or the outputs and the result can arrive too far apart to share a pack.
    assert CHAIN_LENGTH <= len(traffic.of_kind("PUT").in_area("packs")) <= 4 * CHAIN_LENGTH
    assert list(without_spot_checks(traffic, began).of_kind("HEAD").of_cache()) == []

    hits_began = time.time()
    assert await count_hits(cluster, front) == CHAIN_LENGTH
    during_hits = without_spot_checks(await cluster.bucket.traffic(hits_began), began)
    # On timers, nodes renew their registrations in `state`, and exchange the inventory of the tools that the actions have used.
    assert list(during_hits.of_cache().outside("state")) == []
    assert len(during_hits.in_area("tools")) < CHAIN_LENGTH


async def test_with_write_back_another_node_serves_the_hits(cluster: SlowCluster) -> None:
    front, second, _ = await cluster.add_nodes(0, 1, 1, flags=["--write_back"])
    assert await count_hits(cluster, front) == 0
    assert await count_hits(cluster, second) == CHAIN_LENGTH


async def test_thousands_of_small_blobs_need_few_requests(cluster: SlowCluster) -> None:
    files = small_files(2000)
    tree, size_bytes = Tree(files), sum(map(len, files.values()))

    async def count_missing(node: Node) -> int:
        began = time.time()
        missing = await cluster.client(node).find_missing(tree.blobs)
        # Usually none. The bound leaves room for a checkpoint of the index at the same time.
        assert len((await cluster.bucket.traffic(began)).of_cache()) < 100
        return len(missing)

    front, second, _ = await cluster.add_nodes(0, 1, 1)
    assert await count_missing(front) == len(tree.blobs)
    await cluster.client(front).upload(tree.blobs.values())
    assert await count_missing(second) == 0
    async with cluster.bucket.without_latency():
        await cluster.stop_all()
        await cluster.start([front])
    assert await count_missing(front) == 0

    await cluster.stop_all()
    client = cluster.client(await cluster.add_node(1))
    began = time.time()
    result = await client.build(Action("find in -type f -exec cat {} + | wc -c >out", {"in": tree}, ["out"]))
    gets = (await cluster.bucket.traffic(began)).of_cache().of_kind("GET")
    assert int(await client.read(result.outputs["out"])) == size_bytes
    assert gets.read_bytes() >= size_bytes
    assert len(gets) < 100


async def test_a_small_change_of_a_large_blob_on_another_node_adds_little(cluster: SlowCluster) -> None:
    async def added_bytes(node: Node, data: bytes) -> int:
        before = await cluster.bucket.stored_bytes()
        await cluster.client(node).write(data)
        return await cluster.bucket.stored_bytes() - before

    one, two = await cluster.add_nodes(1, 1)
    original = random.Random(1).randbytes(12_000_000)
    assert await added_bytes(one, original) >= len(original)
    # An insertion, which also shifts all bytes after it.
    assert await added_bytes(two, original[:5_000_000] + b"a small change" + original[5_000_000:]) < 5_000_000


async def test_the_leader_polls_the_tokens_for_all_and_a_revocation_arrives_without_it(cluster: SlowCluster, work: Path) -> None:
    leader, follower = await cluster.add_nodes(0, 0)
    # It tells no other node of its changes, so they must find them in the bucket.
    outsider = await cluster.add_lone_node(0)

    async def polls(node: Node, since: float) -> int:
        return sum(request.key.endswith("access/v1/changed") for request in (await cluster.bucket.traffic(since)).of_node(node.name))

    async def is_refused() -> bool:
        return (await follower.get("/cluster"))[0] == 401

    async def follower_has_stopped_polling() -> bool:
        return await polls(leader, began) >= 3 and await polls(follower, time.time() - 2 * POLL_MAX_AGE_S) == 0

    began = time.time()
    await wait_until("only the leader polls", follower_has_stopped_polling, 120)
    for name, is_leader_frozen in ("dev/first", False), ("dev/second", True):
        created = await run(BINARY, "token", "create", name, f"--server={outsider.url}", env={"HOME": str(work)})
        follower.headers["Authorization"] = f"Bearer {created.stdout.strip()}"
        assert not await is_refused()
        if is_leader_frozen:
            leader.signal(signal.SIGSTOP)
        await run(BINARY, "token", "revoke", name, f"--server={outsider.url}", env={"HOME": str(work)})
        await wait_until("the follower refuses the token", is_refused, 60)
    leader.kill()
