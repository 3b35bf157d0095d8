"""Nodes on simulated hosts, which find each other only by the flags that a test gives them."""

from collections.abc import Sequence

from lab.cluster import Cluster, agree
from lab.network import Network
from lab.node import Node
from lab.tasks import wait_until

# Strong keys, for tests only.
KEY_A = "qUx0cYt2bS1kq1ZkY3m0u8d7Xw9Rr5nJ6vPz4LtHfEo="
KEY_B = "9fK2mWc7QeZr3TzN8yBv1HsDj5LxGp6UaMoRiVtE0kQ="
SEALED = f"--secret_key={KEY_A}"
JOIN_FIRST = "--join=10.0.0.1:7946"
JOIN_TWO = "--join=10.0.0.1:7946,10.0.0.2:7946"
BROADCAST = "--autojoin_udp=10.0.0.255:9876"
MEMBER_LIST = "--autojoin_s3=members"


class Site:
    def __init__(self, cluster: Cluster, network: Network) -> None:
        cluster.flags.remove(cluster.key_flag)
        self.cluster = cluster
        self.network = network

    def new_node(self, *flags: str, ipv6: bool = False) -> Node:
        """The first node gets the address 10.0.0.1, and so on."""
        return self.cluster.new_node(0, ["--memory=64MiB", *flags], host=self.network.host(len(self.cluster.nodes) + 1, ipv6))

    def spawn(self, count: int, *flags: str, ipv6: bool = False) -> list[Node]:
        nodes = [self.new_node(*flags, ipv6=ipv6) for _ in range(count)]
        spawn(nodes)
        return nodes

    async def form(self, count: int, *flags: str) -> list[Node]:
        nodes = self.spawn(count, SEALED, *flags)
        await agree(nodes)
        return nodes


def spawn(nodes: Sequence[Node]) -> None:
    for node in nodes:
        node.spawn()


async def gossip_address(member: Node, seen_by: Node) -> str:
    return str(next(it["gossip"] for it in (await seen_by.cluster_page())["members"] if it["name"] == member.name))


async def logs(node: Node, *parts: str) -> None:
    """Waits for a line with all of these parts."""
    await wait_until(f"{node} logs {parts}", lambda: any(all(it in line for it in parts) for line in node.log().splitlines()), 20)
