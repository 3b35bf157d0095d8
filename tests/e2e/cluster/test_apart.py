"""Nodes that must not join, and the rotation of keys."""

# mypy: allow-untyped-decorators

import asyncio
import re
from pathlib import Path

import pytest

from lab.buckets import Folder
from lab.cluster import Cluster, agree, keep_seeing, see
from lab.node import Node
from lab.processes import mount_tmpfs

from .site import BROADCAST, JOIN_FIRST, KEY_A, KEY_B, MEMBER_LIST, SEALED, Site, logs

pytestmark = pytest.mark.warns("NODE_IS_LOST", "NODE_IS_FOREIGN")
# Every node hears of every other.
ALL_METHODS = (BROADCAST, MEMBER_LIST, "--join=10.0.0.1:7946,10.0.0.3:7946,10.0.0.5:7946")


async def stay_apart(*sides: list[Node]) -> None:
    await keep_seeing(sides[0], 4)
    for side in sides:
        assert await see(side, side)


async def test_clusters_with_other_names_stay_apart(site: Site) -> None:
    sides = [site.spawn(2, f"--cluster_name={name}", *ALL_METHODS) for name in ("team-a", "team-b")]
    for side in sides:
        await agree(side)
    await stay_apart(*sides)


async def test_nodes_with_another_key_or_none_stay_apart(site: Site) -> None:
    sides = [site.spawn(2, *key, *ALL_METHODS) for key in ([f"--secret_key={KEY_A}"], [f"--secret_key={KEY_B}"], [])]
    for side in sides:
        await agree(side)
    await stay_apart(*sides)
    for side in sides:
        await logs(side[0], "WARN", "--secret_key")
    assert len(re.findall("WARN.*--secret_key", sides[0][0].log())) < 30, "the warning is throttled"


async def test_a_cluster_has_one_bucket(site: Site, folder_bucket: Folder, work: Path) -> None:
    (work / "same").symlink_to(folder_bucket.path)
    nodes = [*site.spawn(2, SEALED, BROADCAST), *site.spawn(1, SEALED, BROADCAST, f"--bucket=file://{work}/same")]
    await agree(nodes)
    [stranger] = site.spawn(1, SEALED, BROADCAST, f"--bucket=file://{mount_tmpfs(work / 'other')}")
    await logs(stranger, "ERROR", "another bucket")
    await logs(nodes[0], "ERROR", stranger.name, "another bucket")
    await stay_apart(nodes, [stranger])


async def test_a_member_needs_a_bucket(cluster: Cluster) -> None:
    cluster.flags = [JOIN_FIRST]
    refusal = await cluster.new_node(0).refusal()
    assert refusal.code == 2
    assert "--bucket" in refusal.stderr


@pytest.mark.parametrize("key", ["hunter2", "password12345678", "a" * 32])
async def test_a_weak_key_is_refused(cluster: Cluster, key: str) -> None:
    cluster.flags.remove(cluster.key_flag)
    refusal = await cluster.new_node(0, [f"--secret_key={key}"]).refusal()
    assert refusal.code == 2
    assert re.search("openssl rand|/dev/urandom", refusal.stderr)
    assert key not in refusal.output


@pytest.mark.release
async def test_a_key_is_rotated_node_by_node(site: Site) -> None:
    join = "--join=10.0.0.1:7946,10.0.0.2:7946,10.0.0.3:7946"
    nodes = await site.form(3, join)
    # Add the new key, make it the first, and drop the old one.
    for keys in (f"{KEY_A},{KEY_B}", f"{KEY_B},{KEY_A}", KEY_B):
        for node in nodes:
            others_stay = asyncio.create_task(keep_seeing([other for other in nodes if other is not node], 4))
            await node.stop(60)
            node.flags = [f"--secret_key={keys}" if flag.startswith("--secret_key=") else flag for flag in node.flags]
            node.spawn()
            await agree(nodes)
            await others_stay
    site.spawn(1, SEALED, join)
    await logs(nodes[0], "WARN", "--secret_key")
    assert await see(nodes, nodes), "a node with the old key does not join"
