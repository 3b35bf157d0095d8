"""Simulated machines on which the same plain command starts a node."""

from pathlib import Path

from lab.cluster import Cluster
from lab.network import Host, Network
from lab.node import Node
from lab.processes import Finished, run
from lab.settings import BINARY

INVITE = "buildbuildbuild token create dev/NAME --invitation"


class Machines:
    def __init__(self, cluster: Cluster, network: Network) -> None:
        cluster.flags = [flag for flag in cluster.flags if flag.startswith("--bucket=")]
        self.cluster = cluster
        self.network = network

    def new_node(self, *flags: str) -> Node:
        """Its command has only --bucket, --cache_dir, --worker_slots and these flags. The first gets the address 10.0.0.1, and so on."""
        node = self.cluster.new_node(1, flags, host=self.network.host(len(self.cluster.nodes) + 1))
        node.defaults = {name: node.defaults[name] for name in ("--cache_dir", "--worker_slots")}
        return node


async def command(host: Host, home: Path, *words: str, code: int | None = 0) -> Finished:
    """Runs one of our commands as a user of the host, without any variable of ours."""
    home.mkdir(exist_ok=True)
    return await run(*host.command(BINARY, *words), code=code, cwd=home, env={"HOME": str(home), "PATH": "/usr/bin:/bin"})
