"""Prints the counts that the suite `tools_load` checks, one "NAME NUMBER" a line. Arguments: BINARY FOLDER."""

import asyncio
import hashlib
import random
import resource
import subprocess
import sys
import time
from collections.abc import Awaitable
from pathlib import Path

from .. import loopback, tasks
from ..node import Node
from ..slow_cluster import Setup, SlowCluster, new_cluster

CLIENTS = 1000
BODY_BYTES = 1 << 20
FILES = 50_000
FOLDERS = ["ac", "cas", "ccache", "sccache", "gradle", "v8/artifacts", "v1/cache"]


async def main(setup: Setup) -> None:
    async with new_cluster(setup, "nodes") as cluster:
        first, second = await cluster.add_nodes(0, 0)
        await count_misses(cluster, first, second)
        await count_crowd("small", first, second, None)
        await count_restore(setup, first, second)
    # A node of a cluster serves three connections for 4 MiB of memory. Above, the others waited or were refused.
    async with new_cluster(setup, "large", "--memory=1400MiB") as cluster:
        first, second = await cluster.add_nodes(0, 0)
        await count_crowd("large", first, second, asyncio.Barrier(CLIENTS))


def report(name: str, count: int) -> None:
    print(name, count, flush=True)


async def exchange(
    node: Node, method: str, path: str, body: tuple[bytes, ...] = (), together: asyncio.Barrier | None = None
) -> tuple[int, str]:
    """Returns the status, and the hash of the response's body. With `together`, all clients wait for each other in mid-transfer."""
    reader, writer = await asyncio.open_connection(loopback.HOST, node.port)
    writer.write(f"{method} {path} HTTP/1.1\r\nhost: h\r\nconnection: close\r\ncontent-length: {sum(map(len, body))}\r\n\r\n".encode())
    for piece in body[:-1]:
        writer.write(piece)
        await writer.drain()
    if together and body:
        await together.wait()
    writer.write(b"".join(body[-1:]))
    head = await reader.readuntil(b"\r\n\r\n")
    if together and not body:
        await together.wait()
    received = hashlib.sha256()
    while piece := await reader.read(1 << 18):
        received.update(piece)
    writer.close()
    return int(head.split()[1]), received.hexdigest()


async def unless_refused(exchanging: Awaitable[tuple[int, str]]) -> tuple[int, str]:
    """A node closes a connection that has waited too long for a place. That counts as the status 0."""
    try:
        return await exchanging
    except (ConnectionError, asyncio.IncompleteReadError):
        return 0, ""


async def count_misses(cluster: SlowCluster, first: Node, second: Node) -> None:
    def paths(word: str) -> list[str]:
        return [f"/{folder}/{hashlib.sha256(f'{word}{number}'.encode()).hexdigest()}" for folder in FOLDERS for number in range(100)]

    await asyncio.gather(*(exchange(first, "PUT", path, (path.encode(),)) for path in paths("stored")[200:]))
    await cluster.bucket.settle(2)
    began = time.time()
    statuses = [(await exchange(node, "GET", path))[0] for path in paths("absent") for node in [first, second]]
    report("misses", statuses.count(404))
    # Nodes renew their registrations in `state` on a timer.
    requests = (await cluster.bucket.traffic(began)).of_cache().outside("state")
    report("miss_requests", len(requests))
    print(f"miss_requests: {requests}", file=sys.stderr)


async def count_crowd(size: str, first: Node, second: Node, together: asyncio.Barrier | None) -> None:
    filling = random.Random(1).randbytes(BODY_BYTES)
    pieces = [filling[start : start + 65536] for start in range(0, BODY_BYTES, 65536)]
    # 200 different bodies, so that the bucket's server can hold them.
    bodies = [(*pieces, b"%d" % (number % 200)) for number in range(CLIENTS)]
    uploads = [exchange(first, "PUT", f"/gradle/{number}", body, together) for number, body in enumerate(bodies)]
    answers = await asyncio.gather(*map(unless_refused, uploads))
    report(f"{size}_stored", [status for status, _ in answers].count(200))
    wanted = [(200, hashlib.sha256(b"".join(body)).hexdigest()) for body in bodies]
    for name, node in [("writer", first), ("other", second)]:
        downloads = [exchange(node, "GET", f"/gradle/{number}", (), together) for number in range(CLIENTS)]
        answers = await asyncio.gather(*map(unless_refused, downloads))
        report(f"{size}_read_{name}", sum(answer == right for answer, right in zip(answers, wanted, strict=True)))
        report(f"{size}_peak_mib_{name}", node.peak_memory_bytes() >> 20)


async def count_restore(setup: Setup, first: Node, second: Node) -> None:
    chance = random.Random(2)
    saved, restored = setup.folder / "saved", setup.folder / "restored"
    files = [saved / f"node_modules/package{number // 40}/lib{number // 8 % 5}/module{number}.js" for number in range(FILES)]

    def write(path: Path) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(chance.randbytes(min(int(chance.lognormvariate(7.3, 1.5)), 500_000)))

    async def cache(port: int, *arguments: str) -> None:
        process = await asyncio.create_subprocess_exec(
            setup.binary, "cache", *arguments, f"--server=grpc://{loopback.HOST}:{port}", stdout=sys.stderr
        )
        assert await process.wait() == 0

    for path in files:
        write(path)
    await cache(first.port, "save", "npm-1", "node_modules", f"--directory={saved}")
    await cache(second.port, "restore", "npm-1", f"--directory={restored}")
    for path in chance.sample(files, FILES // 100):
        write(path)
    await cache(first.port, "save", "npm-2", "node_modules", f"--directory={saved}")
    relay = Relay(second.port)
    async with await asyncio.start_server(relay.serve, loopback.HOST, 0) as server:
        await cache(server.sockets[0].getsockname()[1], "restore", "npm-2", f"--directory={restored}")
    report("restore_moved_bytes", relay.moved_bytes)
    report("restore_all_bytes", sum(path.stat().st_size for path in files))
    report("restore_differs", subprocess.call(["diff", "-rq", saved, restored], stdout=sys.stderr))


class Relay:
    """Counts the bytes of TCP connections to a node, in both directions."""

    def __init__(self, port: int) -> None:
        self.port = port
        self.moved_bytes = 0

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        node_reader, node_writer = await asyncio.open_connection(loopback.HOST, self.port)
        await asyncio.gather(self._copy(reader, node_writer), self._copy(node_reader, writer), return_exceptions=True)

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while piece := await reader.read(1 << 16):
            self.moved_bytes += len(piece)
            writer.write(piece)
            await writer.drain()
        writer.close()


if __name__ == "__main__":
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    binary, folder = sys.argv[1:]
    tasks.run(main(Setup(Path(binary).resolve(), folder=Path(folder).resolve())))
