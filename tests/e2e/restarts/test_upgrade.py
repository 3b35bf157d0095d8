"""Nodes of the last release beside those of this one, and the refusal of an older one. scripts/upgrade-trial builds both."""

# mypy: allow-untyped-decorators

import asyncio
import hashlib
import json
import os
import re
from pathlib import Path

import pytest

from lab.balancer import balancer
from lab.cluster import Cluster, agree
from lab.ledger import Ledger
from lab.node import ExternalWorker, Node
from lab.processes import run
from lab.settings import BINARY
from lab.tasks import wait_until

from .builds import building, progresses, restart

pytestmark = [pytest.mark.upgrade, pytest.mark.warns("policy_mistake", "without_id")]
OLD_BINARY = Path(os.environ.get("BBB_OLD_BINARY", "")).resolve()
REFUSED_BINARY = Path(os.environ.get("BBB_REFUSED_BINARY", "")).resolve()
TOKEN = "bbb_worker"
POLICY = f"""
tokens = {{worker = "{hashlib.sha256(TOKEN.encode()).hexdigest()}"}}
rule = [{{token = "worker", rights = "work"}}, {{anyone = true, rights = ["execute", "upload", "pages", "metrics"]}}]
"""
REFUSAL = "runs 0.6.0.* stop all nodes and workers, and start the new version on the same disks and bucket"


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


@pytest.mark.parametrize("write_back", [False, True])
async def test_a_cluster_is_upgraded_and_rolled_back_node_by_node(cluster: Cluster, ledger: Ledger, work: Path) -> None:
    (work / "policy.toml").write_text(POLICY)
    cluster.binary = OLD_BINARY
    nodes = await cluster.add_nodes(2, 2, 2, flags=[f"--policy={work}/policy.toml"])
    await ledger.write(nodes[0], 1, 20)
    with balancer(work, nodes, "--dead_after_ms=10000") as front:
        workers = []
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


@pytest.mark.parametrize("write_back", [False, True])
@pytest.mark.warns("without_id", "NODE_IS_FOREIGN")
async def test_nodes_without_a_key_form_two_clusters_until_all_are_upgraded(cluster: Cluster, ledger: Ledger, work: Path) -> None:
    cluster.flags.remove(cluster.key_flag)
    cluster.binary = OLD_BINARY
    nodes = await cluster.add_nodes(2, 2, 2)

    async def progresses_anywhere() -> None:
        waits = [asyncio.create_task(progresses(node)) for node in nodes]
        done, others = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        for wait in others:
            wait.cancel()
        await done.pop()

    # With write-back, that takes an upload. The builds never let all queues be empty.
    async def is_shared() -> bool:
        return not any([(await ledger.try_verify(reader)).failures for reader in (nodes[0], nodes[-1])])

    with balancer(work, nodes, "--dead_after_ms=10000") as front:
        async with building(work, front.url):
            for count, node in enumerate(nodes, 1):
                await progresses_anywhere()
                await node.stop(30)
                node.binary = BINARY
                await node.start(nodes)
                for side in filter(None, (nodes[:count], nodes[count:])):
                    await agree(side)
                    await ledger.write(side[0], 10 * count + len(side), 10)
                await wait_until("each side serves the writes of the other", is_shared, 120)
            await progresses_anywhere()
    await assert_opens_whole(cluster, ledger)


@pytest.mark.warns("without_id", "NODE_IS_FOREIGN")
async def test_an_older_node_is_refused_and_its_disk_and_bucket_open_whole(cluster: Cluster, ledger: Ledger) -> None:
    cluster.binary = REFUSED_BINARY
    old = await cluster.add_nodes(2, 2)
    await ledger.write(old[0], 1, 40)
    cluster.binary = BINARY
    new = cluster.new_node(2)
    await new.start(old)
    for node in [*old, new]:
        await wait_until(f"{node} logs the cause", lambda: re.search(REFUSAL, node.log()), 60)  # noqa: B023
    assert (await new.members(), await old[0].members()) == ({new.name}, {node.name for node in old})
    await wait_until("the new node has the finding", lambda: 'finding="node_refused"' in new.log(), 60)
    # Pending writes stay on the disks.
    cluster.kill_all()
    for node in old:
        node.binary = BINARY
    await cluster.start(old)
    await ledger.verify(old[0])
    await assert_opens_whole(cluster, ledger)


async def test_an_older_worker_is_refused(cluster: Cluster, work: Path) -> None:
    (work / "policy.toml").write_text(POLICY)
    node = await cluster.add_node(0, f"--policy={work}/policy.toml")
    flags = [f"--server={node.url}", f"--cache_dir={work}/worker", "--worker_slots=1", "--sandbox=namespaces"]
    refused = await run(REFUSED_BINARY, "worker", *flags, code=1, env={"BBB_TOKEN": TOKEN, "HOME": str(work)})
    assert "the cluster takes only workers of 0.7.0 or later; upgrade this one" in refused.output
