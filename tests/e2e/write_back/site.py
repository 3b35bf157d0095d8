"""The nodes of a test, and a ledger of the results that they have acknowledged."""

import asyncio
import os
import random
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field

import grpc

from lab import loopback
from lab.actions import Action, Digest
from lab.client import Client
from lab.cluster import agree
from lab.node import Node
from lab.slow_cluster import SlowCluster
from lab.tasks import map_concurrently, wait_until

WRITERS = 3
WRITER_PAUSE_S = 0.1
TIMEOUT_S = 120


@dataclass
class Entry:
    action: Action = field(default_factory=lambda: Action(os.urandom(8).hex()))
    # The output of the acknowledged result, and those of later calls that have failed. `None` stands for no result.
    allowed: set[Digest | None] = field(default_factory=lambda: {None})
    # One call at a time changes or checks an entry.
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


class Site:
    def __init__(self, cluster: SlowCluster, token: str) -> None:
        self.cluster = cluster
        self.bucket = cluster.bucket
        # The nodes that a load balancer would use.
        self.serving: list[Node] = []
        self._token = token
        self._clients: dict[Node, Client] = {}
        self._entries: list[Entry] = []
        self._changes = 0

    # The nodes

    async def add(self, count: int, *flags: str) -> list[Node]:
        """The nodes find each other through the bucket."""
        nodes = [self.new_node(*flags) for _ in range(count)]
        await asyncio.gather(*map(self.start, nodes))
        self.serving += nodes
        await agree(self.cluster.running())
        return nodes

    def new_node(self, *flags: str) -> Node:
        node = self.cluster.new_node(0, flags)
        node.headers["x-build-key"] = self._token
        return node

    async def start(self, node: Node) -> None:
        """Returns when `/healthz` answers 200."""
        await node.start()
        self._clients[node] = self.cluster.client(node, self._token)

    def take_out(self, node: Node) -> Node:
        self.serving.remove(node)
        return node

    # The ledger

    async def write(self, count: int, node: Node | None = None, outputs_at: Node | None = None, size: int = 300) -> list[Entry]:
        """Stores new results, by default through random nodes."""
        entries = [Entry() for _ in range(count)]
        await map_concurrently(lambda entry: self.replace(entry, node, outputs_at, size), entries, WRITERS)
        self._entries += entries
        return entries

    async def replace(self, entry: Entry, node: Node | None = None, outputs_at: Node | None = None, size: int = 300) -> None:
        data = os.urandom(size)
        # A removal finds the action's size from its blob.
        await self._client(outputs_at or node).upload([data, entry.action.blobs[entry.action.digest]])
        entry.allowed.add(Digest.of(data))
        await self._client(node).store_result(entry.action, {"out": Digest.of(data)})
        entry.allowed = {Digest.of(data)}

    async def remove(self, entry: Entry) -> None:
        entry.allowed.add(None)
        path, node = f"/ac/{entry.action.digest.hash}", random.choice(self.serving)
        status, body = await asyncio.to_thread(loopback.exchange, loopback.HOST, node.port, "DELETE", path, None, node.headers)
        if status not in (200, 204, 404):
            raise OSError(f"{status}: {body!r}")
        entry.allowed = {None}

    async def verify(self, nodes: Sequence[Node] = (), latest: int | None = None) -> None:
        """These nodes, or else all, serve the present result of each entry, and its output."""

        async def check(entry: Entry) -> None:
            async with entry.lock:
                for node in nodes or list(self.serving):
                    assert not (wrong := await self._check(entry, node)), wrong

        await map_concurrently(check, self._entries[::-1][:latest], 8)

    @asynccontextmanager
    async def writing(self) -> AsyncIterator[None]:
        """Writers store, replace and remove results meanwhile, and look each up at once. Every call goes to a random node."""
        is_over = asyncio.Event()
        async with asyncio.TaskGroup() as group:
            for _ in range(WRITERS):
                group.create_task(self._keep_writing(is_over))
            yield
            is_over.set()

    async def until_changed(self, count: int = 10) -> None:
        """Waits until so many more of the writers' calls are acknowledged."""
        goal = self._changes + count
        await wait_until("the writers go on", lambda: self._changes >= goal, TIMEOUT_S)

    async def until_calls_end(self) -> None:
        """Waits for the writers' present calls."""
        for entry in list(self._entries):
            async with entry.lock:
                pass

    async def _keep_writing(self, is_over: asyncio.Event) -> None:
        while not is_over.is_set():
            await asyncio.sleep(WRITER_PAUSE_S)
            if not self._entries or random.random() < 0.3:
                self._entries.append(Entry())
            entry = random.choice(self._entries[-12:])
            # A node can die during a call, and after a crash of all there is none to choose.
            with suppress(grpc.aio.AioRpcError, OSError, IndexError):
                async with entry.lock:
                    await (self.remove(entry) if random.random() < 0.2 else self.replace(entry))
                    self._changes += 1
                    node = random.choice(self.serving)
                    wrong = await self._check(entry, node)
                    assert not wrong or not node.is_running, wrong

    async def _check(self, entry: Entry, node: Node) -> str | None:
        """Says what is wrong."""
        result = await self._client(node).look_up(entry.action)
        output = result.outputs["out"] if result else None
        if output not in entry.allowed:
            return f"{node} serves {output} for {entry.action.digest}, and not one of {entry.allowed}"
        try:
            if output:
                await self._client(node).read(output)
        except grpc.aio.AioRpcError as error:
            if error.code() != grpc.StatusCode.NOT_FOUND:
                raise
            return f"{node} has lost the output {output}"
        return None

    def _client(self, node: Node | None) -> Client:
        return self._clients[node or random.choice(self.serving)]
