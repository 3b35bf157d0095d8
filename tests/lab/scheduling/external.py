"""External workers beside a member, on loopback and behind a slow line; and many idle ones on one node."""

import asyncio
import hashlib
import statistics
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import grpc

from .. import loopback
from ..actions import Action, Tree
from ..bucket.cold_worker import small_files
from ..client import CHANNEL_OPTIONS, Client
from ..link import link
from ..runner import Run
from ..slow_cluster import SlowCluster, new_cluster
from ..tasks import wait_until

ROUND_TRIP_MS = 40
FILES = 20_000
ROUNDS = 31
IDLE_WORKERS = 1000
# A node serves three connections for each 4 MiB.
IDLE_MEMORY_MIB = 1400
IDLE_S = 20
TOKEN = "bbb_worker"
POLICY = f"""
[tokens]
worker = "{hashlib.sha256(TOKEN.encode()).hexdigest()}"
[[rule]]
token = "worker"
rights = ["work"]
[[rule]]
anyone = true
rights = ["execute", "pages"]
"""


@asynccontextmanager
async def cluster_with_policy(run: Run) -> AsyncIterator[SlowCluster]:
    run.setup.folder.mkdir(parents=True)
    policy = run.setup.folder / "policy.toml"
    policy.write_text(POLICY)
    async with new_cluster(run.setup, "cluster", f"--policy={policy}", "--recheck_every=0") as cluster:
        yield cluster


async def compare_with_member(run: Run) -> None:
    toolchain = Tree(small_files(run.scaled(FILES, least=1000)))

    async def execute(client: Client, worker: str, inputs: dict[str, bytes | Tree], number: int) -> tuple[float, float]:
        """Returns the seconds until the command began, and until the result came."""
        action = Action(f"echo {worker} {number} >out", inputs, ["out"], {"worker-name": worker})
        await client.upload(action.blobs.values())
        began = time.time()
        result = await client.execute(action)
        return result.command_began - began, time.time() - began

    async with cluster_with_policy(run) as cluster:
        front, member = await cluster.add_nodes(0, 1)
        client = cluster.client(front)
        await client.upload(toolchain.blobs.values())
        async with link(front.port, ROUND_TRIP_MS) as slow_port:
            near, far = [await cluster.add_external_worker(port, 1, TOKEN) for port in [front.port, slow_port]]
            workers = {
                "a member": member.name,
                "an external worker on loopback": f"{near.name}@worker",
                f"an external worker at {ROUND_TRIP_MS} ms": f"{far.name}@worker",
            }
            times: dict[str, list[float]] = {case: [] for case in workers}
            for number in range(run.scaled(ROUNDS, least=3)):
                for case, worker in workers.items():
                    times[case].append((await execute(client, worker, {"source": b"the same"}, number))[1])
            for case, took in times.items():
                run.report(f"warm inputs, {case}", f"{statistics.median(took) * 1000:.0f} ms", f"median of {len(took)}")
            for case, worker in workers.items():
                waited, _ = await execute(client, worker, {"tools": toolchain}, 0)
                run.report(f"{len(toolchain.blobs):,} cold inputs, {case}", f"starts after {waited:.2f} s", "")
            await far.stop()


def field(number: int, value: bytes | int) -> bytes:
    """A field of a protocol buffer, whose number or length is below 128."""
    return bytes([number << 3, value]) if isinstance(value, int) else bytes([number << 3 | 2, len(value)]) + value


async def stay_attached(port: int, name: str) -> None:
    """Plays a worker with one slot, as external.proto describes it."""

    async def messages() -> AsyncIterator[bytes]:
        yield field(1, field(1, 1) + field(2, field(1, name.encode()) + field(2, 1)))
        while True:
            await asyncio.sleep(1)
            yield b""

    async with grpc.aio.insecure_channel(f"{loopback.HOST}:{port}", CHANNEL_OPTIONS) as channel:
        attach = channel.stream_stream("/bbb.peer.v1.ExternalWorkers/Attach")
        async for _ in attach(messages(), metadata=[("authorization", f"Bearer {TOKEN}")]):
            pass
    raise RuntimeError(f"the node has ended the stream of {name}")


async def measure_idle(run: Run) -> None:
    count = run.scaled(IDLE_WORKERS)
    async with cluster_with_policy(run) as cluster:
        (node,) = await cluster.add_nodes(0, flags=[f"--memory={IDLE_MEMORY_MIB}MiB"])

        async def all_have_attached() -> bool:
            return len((await node.cluster_page())["work"]["workers"]) == count

        before = node.peak_memory_bytes()
        async with asyncio.TaskGroup() as group:
            streams = [group.create_task(stay_attached(node.port, f"idle{number}")) for number in range(count)]
            await wait_until("all workers have attached", all_have_attached, 120)
            cpu_s = node.cpu_s()
            await asyncio.sleep(IDLE_S)
            details = f"{before >> 20} MiB without them; {(node.cpu_s() - cpu_s) / IDLE_S:.0%} of a core"
            run.report(f"{count:,} idle workers, --memory={IDLE_MEMORY_MIB}MiB", f"{node.peak_memory_bytes() >> 20} MiB", details)
            for stream in streams:
                stream.cancel()
