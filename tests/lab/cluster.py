"""The nodes of a test, which share a bucket. The fixture `cluster` gives one."""

import asyncio
import os
import time
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path

from .buckets import Bucket
from .client import Client
from .network import LOOPBACK, Host
from .node import ExternalWorker, Node
from .processes import Finished, run
from .tasks import POLL_INTERVAL_S, wait_until

FORMING_TIMEOUT_S = 120
UPLOAD_TIMEOUT_S = 120
CLEANUP_TIMEOUT_S = 30
MAX_JOIN_ADDRESSES = 3


class Cluster:
    """A change of `binary`, `flags` or `environment` applies to the nodes that are made later."""

    def __init__(self, binary: Path, folder: Path, bucket: Bucket, flags: Sequence[str] = ()) -> None:
        """The nodes' logs and disks are below `folder`."""
        folder.mkdir(parents=True, exist_ok=True)
        secret = folder / "secret"
        secret.touch(mode=0o600)
        secret.write_text(os.urandom(32).hex())
        self.binary = binary
        self.folder = folder
        self.key_flag = f"--secret_key_file={secret}"
        self.flags = [*bucket.flags, self.key_flag, *flags]
        self.environment = dict(bucket.environment)
        self.nodes: list[Node] = []
        self._bucket = bucket
        self._workers: list[ExternalWorker] = []
        self._clients: list[Client] = []

    def running(self) -> list[Node]:
        return [node for node in self.nodes if node.is_running]

    def client(self, node: Node, token: str | None = None, priority: int = 0) -> Client:
        """A new invocation of a build tool, with a connection of its own."""
        return self.track(Client(node.port, token, priority))

    def track(self, client: Client) -> Client:
        """Closes the client with the cluster."""
        self._clients.append(client)
        return client

    def new_node(self, slots: int | str, flags: Sequence[str] = (), prelude: str = "true", host: Host = LOOPBACK) -> Node:
        """A node with an empty disk, which is not started yet. Its flags replace those of the cluster that have the same names."""
        names = {flag.partition("=")[0] for flag in flags}
        shared = [flag for flag in self.flags if flag.partition("=")[0] not in names]
        node = Node(self.binary, self.folder / f"n{len(self.nodes)}", slots, [*shared, *flags], prelude, host=host)
        node.environment |= self.environment
        self.nodes.append(node)
        return node

    async def add_nodes(self, *slots: int | str, flags: Sequence[str] = (), prelude: str = "true") -> list[Node]:
        """Starts a node with an empty disk for each number of worker slots. The oldest node of a cluster schedules."""
        nodes = [self.new_node(count, flags, prelude) for count in slots]
        await self.start(nodes)
        return nodes

    async def add_node(self, slots: int | str, *flags: str) -> Node:
        [node] = await self.add_nodes(slots, flags=flags)
        return node

    async def add_lone_node(self, slots: int, *flags: str) -> Node:
        """It shares the bucket, but joins no other node."""
        node = self.new_node(slots, flags)
        await node.start()
        return node

    async def replace_all(self, slots: int) -> Node:
        """Stops all nodes, and starts one with an empty disk."""
        await self.stop_all()
        return await self.add_node(slots)

    async def add_external_worker(
        self, port: int, slots: int, token: str, flags: Sequence[str] = (), prelude: str = "true", **variables: str
    ) -> ExternalWorker:
        self._workers.append(ExternalWorker(self.binary, self.folder / f"w{len(self._workers)}", slots, token, flags))
        self._workers[-1].environment |= variables
        self._workers[-1].prelude = prelude
        await self._workers[-1].attach(port)
        return self._workers[-1]

    async def start(self, nodes: Sequence[Node]) -> None:
        """Starts stopped nodes, and waits until every running node knows all members and all workers."""
        if not self.running():
            first, *nodes = nodes
            await first.start()
        peers = self.running()[:MAX_JOIN_ADDRESSES]
        async with asyncio.TaskGroup() as starts:
            for node in nodes:
                starts.create_task(node.start(peers))
        await wait_until("the cluster has formed", self._has_formed, FORMING_TIMEOUT_S)

    async def until_uploaded(self) -> None:
        async def is_uploaded() -> bool:
            return not any([await node.pending() for node in self.running()])

        await wait_until("nothing is pending", is_uploaded, UPLOAD_TIMEOUT_S)

    async def stop_all(self) -> None:
        await asyncio.gather(*(node.stop() for node in self.running()))

    async def bucket_command(self, *words: str, code: int | None = 0) -> Finished:
        """Runs the subcommand `bucket`."""
        return await run(self.binary, "bucket", *words, *self._bucket.flags, code=code, env={"HOME": str(self.folder), **self.environment})

    async def close(self) -> None:
        for client in self._clients:
            await client.close()
        stops = await asyncio.gather(*(worker.stop(CLEANUP_TIMEOUT_S) for worker in self._workers), return_exceptions=True)
        stops += await asyncio.gather(*(node.stop(CLEANUP_TIMEOUT_S) for node in self.running()), return_exceptions=True)
        for failure in filter(None, stops):
            raise failure

    def kill_all(self) -> None:
        for node in [*self._workers, *self.nodes]:
            if node.is_running:
                node.kill()

    async def _has_formed(self) -> bool:
        nodes = self.running()
        # A node without a bucket lists no members.
        if len(nodes) > 1 and not await see(nodes, nodes):
            return False
        for node in nodes:
            work = (await node.cluster_page())["work"]
            if "error" in work or not {worker["name"] for worker in work["workers"]} >= {node.name for node in nodes if node.slots}:
                return False
        return True


async def see(nodes: Iterable[Node], members: Collection[Node]) -> bool:
    """Whether each node sees exactly these members now."""
    for node in nodes:
        if await node.members() != {member.name for member in members}:
            return False
    return True


async def agree(nodes: Collection[Node], members: Collection[Node] = (), timeout_s: float = 60) -> None:
    """Waits until each node sees exactly these members, or else exactly the nodes."""
    try:
        await wait_until(f"{nodes} see {members or 'each other'}", lambda: see(nodes, members or nodes), timeout_s)
    except TimeoutError as error:
        views = {node: sorted(await node.members()) if node.is_running else node.log().splitlines()[-3:] for node in nodes}
        raise TimeoutError(f"{error}; they say {views}") from None


async def keep_seeing(nodes: Collection[Node], seconds: float, members: Collection[Node] = ()) -> None:
    """For so long, no node loses one of these members, or else one of the nodes."""
    began = time.monotonic()
    while time.monotonic() < began + seconds:
        for node in nodes:
            lost = {member.name for member in members or nodes} - await node.members()
            assert not lost, f"after {time.monotonic() - began:.1f} s, {node} has lost {lost}"
        await asyncio.sleep(POLL_INTERVAL_S)
