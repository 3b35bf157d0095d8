"""Nodes of an earlier release beside those of this one. scripts/upgrade-trial builds that release."""

# mypy: allow-untyped-decorators

import asyncio
import hashlib
import json
import os
from pathlib import Path

import pytest

from lab.balancer import balancer
from lab.buckets import Folder
from lab.cluster import Cluster
from lab.ledger import Ledger
from lab.node import ExternalWorker, Node
from lab.processes import run
from lab.settings import BINARY
from lab.tasks import wait_until

from .builds import building, progresses, restart

pytestmark = pytest.mark.upgrade
OLD_BINARY = Path(os.environ.get("BBB_OLD_BINARY", "")).resolve()
TOKEN = "bbb_worker"
POLICY = f"""
tokens = {{worker = "{hashlib.sha256(TOKEN.encode()).hexdigest()}"}}
rule = [{{token = "worker", rights = "work"}}, {{anyone = true, rights = ["execute", "upload", "pages", "metrics"]}}]
"""
FORMAT_1, UPGRADING, FORMAT_2 = (f"buildbuildbuild bucket {name}\n" for name in ("1", "2, upgrade in progress", "2"))


async def pass_an_action(node: Node, worker: ExternalWorker) -> None:
    """Bazel's actions may go to any worker, so this sends one that only that worker can run."""
    name, report = f"{worker.name}@worker", worker.folder / "action.json"

    async def is_attached() -> bool:
        return name in str(await node.cluster_page())

    await wait_until(f"{name} is attached", is_attached, 60)
    once = ["--only=build-like", "--count=1", "--runs=1", "--concurrency=1"]
    await run(BINARY, "bench", node.url, *once, f"--platform=worker-name={name}", f"--json={report}")
    assert '"calls": 1, ' in (text := json.dumps(json.loads(report.read_text()))) and '"failures": []' in text


async def assert_opens_whole(cluster: Cluster, ledger: Ledger) -> None:
    """Nothing is damaged, and a node with an empty disk serves everything."""
    cluster.binary = BINARY
    await cluster.bucket_command("check")
    await cluster.stop_all()
    await ledger.verify(await cluster.add_node(0))


@pytest.mark.parametrize("write_back", ["false", "true"])
async def test_a_cluster_is_upgraded_and_rolled_back_node_by_node(cluster: Cluster, ledger: Ledger, work: Path, write_back: str) -> None:
    # Release 0.1.0 has no external workers, and refuses a policy with their right.
    has_workers = not (await run(OLD_BINARY, "--version")).stdout.startswith("buildbuildbuild 0.1.")
    (work / "policy.toml").write_text(POLICY)
    policy = [f"--policy={work}/policy.toml"] if has_workers else []
    cluster.binary = OLD_BINARY
    nodes = await cluster.add_nodes(2, 2, 2, flags=[*policy, f"--write_back={write_back}"])
    await ledger.write(nodes[0], 1, 20)
    with balancer(work, nodes, "--dead_after_ms=10000") as front:
        workers = []
        if has_workers:
            for cluster.binary in (OLD_BINARY, BINARY):
                workers.append(await cluster.add_external_worker(front.port, 2, TOKEN))
        async with building(work, front.url):
            for binary in (BINARY, OLD_BINARY, BINARY):
                for node in nodes:
                    node.binary = binary
                    await restart(cluster, node)
                    assert Path(f"/proc/{node.pid}/exe").samefile(binary)
                for worker in workers:
                    await pass_an_action(nodes[0], worker)
            await progresses(nodes[0])
        # A worker without a cluster would wait to deliver its last results.
        for worker in workers:
            await worker.stop(30)
    await assert_opens_whole(cluster, ledger)


async def test_new_nodes_upgrade_a_bucket_of_format_1_while_old_ones_write_to_it(
    cluster: Cluster, folder_bucket: Folder, ledger: Ledger, work: Path
) -> None:
    version = folder_bucket.path / "v1/meta/version"
    version.parent.mkdir(parents=True)
    version.write_text(FORMAT_1)
    cluster.binary = OLD_BINARY
    old = await cluster.add_nodes(2, 2)
    await ledger.write(old[0], 1, 20)
    cluster.binary = BINARY
    new = [cluster.new_node(2), cluster.new_node(2)]
    is_upgraded = False

    async def write_until_upgraded() -> None:
        seed = 2
        while not is_upgraded:
            await ledger.write(old[seed % 2], seed, 2, "--blob_bytes=10000")
            await ledger.write(old[seed % 2], seed + 1, 1)
            seed += 3

    async with building(work, old[0].url), asyncio.TaskGroup() as tasks:
        await progresses(old[0])
        assert version.read_text() == FORMAT_1
        tasks.create_task(write_until_upgraded())
        new[0].spawn()
        await wait_until("the upgrade has begun", lambda: "Upgrading the bucket from format 1" in new[0].log(), 60)
        new[0].kill()
        assert version.read_text() == UPGRADING
        await cluster.start(new)
        assert version.read_text() == FORMAT_2
        await progresses(old[0])
        is_upgraded = True
    assert any(entry.kind == "result" and entry.value == "packed" for entry in folder_bucket.pack_entries())
    assert "format 2 already" in (await cluster.bucket_command("upgrade")).stdout
    for node in (old[1], new[0]):
        await ledger.verify(node)
    await assert_opens_whole(cluster, ledger)
