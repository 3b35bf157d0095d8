"""A large output changes by 1 % between builds. One worker makes it, another uses it, and the client's node serves it."""

import os
import random

from ..actions import Action, Digest
from ..node import Node
from ..runner import Run
from ..slow_cluster import SlowCluster, new_cluster

OUTPUT_BYTES = 100_000_000
QUIET_S = 1


async def measure(run: Run) -> None:
    size = run.scaled(OUTPUT_BYTES, least=100)
    change_bytes = size // 100
    script = f"cat base >out && dd if=change of=out bs={change_bytes} seek=40 conv=notrunc status=none"
    async with new_cluster(run.setup, "cluster") as cluster:
        [front] = await cluster.add_nodes(0)
        [linker] = await cluster.add_nodes(1, flags=["--platform=role=link"])
        [tester] = await cluster.add_nodes(1, flags=["--platform=role=test"])
        nodes = {"the worker that makes it": linker, "the worker that uses it": tester, "the client's node": front}
        client = cluster.client(front)
        base = await client.write(random.Random(1).randbytes(size))

        for case in ("the first build", "1 % changed", "changed again"):
            stored_before = await cluster.bucket.stored_bytes()
            received_before = {role: await received_bytes(cluster, node) for role, node in nodes.items()}
            inputs: dict[str, bytes | Digest] = {"base": base, "change": os.urandom(change_bytes)}
            output = (await client.build(Action(script, inputs, ["out"], {"role": "link"}), download=False)).outputs["out"]
            await client.build(Action("wc -c in", {"in": output}, platform={"role": "test"}))
            await client.read(output)
            await cluster.bucket.settle(QUIET_S)
            stored = await cluster.bucket.stored_bytes() - stored_before
            moved = {role: await received_bytes(cluster, node) - received_before[role] for role, node in nodes.items()}
            run.report(
                f"{size / 1e6:g} MB and a new input of {change_bytes / 1e6:g} MB, {case}",
                f"{stored / 1e6:.1f} MB stored, at most {max(moved.values()) / 1e6:.1f} MB moved to a node",
                ", ".join(f"{count / 1e6:.1f} MB to {role}" for role, count in moved.items()),
            )


async def received_bytes(cluster: SlowCluster, node: Node) -> int:
    """The bytes of the cache that the node has read so far, from other nodes and from the bucket."""
    return await node.peer_bytes() + (await cluster.bucket.traffic(since=0)).of_cache().of_node(node.name).read_bytes()
