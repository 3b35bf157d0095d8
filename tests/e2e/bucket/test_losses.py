"""The bucket has what a node has no room for, or loses with its disk."""

# mypy: allow-untyped-decorators

from collections import Counter

import pytest

from lab.buckets import Proxy, S3Server
from lab.cluster import Cluster
from lab.ledger import Ledger
from lab.node import Node
from lab.processes import run
from lab.project import Build, Project


@pytest.fixture
def bucket(proxy: Proxy) -> Proxy:
    return proxy


async def test_a_node_serves_more_than_its_disk_and_memory_hold(cluster: Cluster, garage: S3Server, ledger: Ledger, seed: int) -> None:
    node = await cluster.add_node(2, "--cache_size=64MiB", "--memory=96MiB")
    # Such a small node asks clients to retry when many large blobs arrive at once.
    await ledger.write(node, seed, 200, "--concurrency=4", "--retries=10")
    assert (await ledger.write(node, seed + 1, 2, f"--blob_bytes={200 << 20}", "--concurrency=1", "--retries=10")).blobs == 2
    await ledger.verify(node, "--concurrency=4", "--retries=10")
    sizes = {entry.key: entry.size_bytes for entry in garage.pack_entries() if (entry.kind, entry.value) == ("blob", "packed")}
    assert sum(sizes.values()) >= 480 << 20
    assert int((await run("du", "-s", "--block-size=1M", node.cache)).stdout.split()[0]) < 70
    assert node.peak_memory_bytes() < 200 << 20


async def test_a_new_node_serves_the_build_of_a_lost_one(cluster: Cluster, proxy: Proxy, library: Project) -> None:
    async def build(what: str, node: Node, *flags: str) -> tuple[Build, Counter[str]]:
        """Also returns the requests of each kind."""
        proxy.reset_counts()
        build = await library.build(node.url, "--jobs=16", "--remote_timeout=600", *flags, "//:every")
        counts = proxy.counts()
        print(f"{what}: {dict(+counts)}")
        return build, Counter({kind: n for kind, n in counts.items() if not kind.startswith(("bytes_", "status_", "fault_", "insight"))})

    lost = await cluster.add_node(2)
    cold, requests = await build("cold", lost)
    assert cold.remote > 200
    assert cold.local == 0
    # The index says which blobs and results exist. An action writes its inputs, its outputs and its result in turn.
    assert requests["head"] + requests["get"] < cold.remote // 10
    assert requests.total() <= 5 * cold.remote

    warm, requests = await build("warm", lost)
    assert warm.remote == 0
    assert requests.total() - requests["meta"] < cold.remote // 10

    lost.lose()
    new = await cluster.add_node(2)
    warm, requests = await build("warm, with an empty disk", new)
    assert warm.remote + warm.local == 0
    assert warm.hits >= cold.remote
    assert len(warm.outputs) > 500
    assert warm.outputs == cold.outputs
    assert requests["head"] == 0
    assert requests.total() < 5 * cold.remote

    minimal, _ = await build("warm, without downloads", new, "--remote_download_minimal")
    assert minimal.hits >= cold.remote
