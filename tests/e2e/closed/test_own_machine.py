"""What runs on a node's machine, but not for its owner."""

# mypy: allow-untyped-decorators

from pathlib import Path

import pytest

from lab.actions import Action
from lab.cluster import Cluster
from lab.node import Node
from lab.processes import run
from lab.runners import Checkout
from lab.settings import BINARY

pytestmark = pytest.mark.tools("bridge")
# Closes the socket in its only process, so that nobody seems to own it. The socket stays open in a message that is never received.
HIDDEN_SOCKET = """
import socket, sys, time
client, (sender, receiver) = socket.create_connection(("127.0.0.1", int(sys.argv[1]))), socket.socketpair()
client.send(b"PUT /access/tokens?name=admin/hidden HTTP/1.1\\r\\nhost: localhost\\r\\n\\r\\n", socket.MSG_MORE)
socket.send_fds(sender, [b"."], [client.fileno()])
client.close()
time.sleep(1)
print(socket.socket(fileno=socket.recv_fds(receiver, 1, 1)[1][0]).recv(12).decode()[-3:], end="")
"""


async def create_token(node: Node, name: str) -> str:
    return (await run(BINARY, "token", "create", name, f"--server={node.url}", env={"HOME": str(node.folder)})).stdout.strip()


def status_of(host: str, node: Node) -> str:
    """A script that prints the status with which the node answers."""
    return f"/usr/bin/curl -so /dev/null -w '%{{http_code}}' http://{host}:{node.port}/access/tokens"


async def test_no_action_and_no_runner_counts_as_the_machine(cluster: Cluster, work: Path) -> None:
    worker, other = await cluster.add_nodes(1, 0)
    token = await create_token(other, "ci/main")
    client = cluster.client(other, token)
    assert (await run("sh", "-c", status_of("127.0.0.1", worker))).stdout == "200"
    for node in (worker, other):
        for script, network in [
            (status_of("127.0.0.1", node), "on"),
            (status_of("host.docker.internal", node), "bridge"),
            (f"/usr/bin/python3 hide.py {node.port}", "on"),
        ]:
            action = Action(f"{script} >out", {"hide.py": HIDDEN_SOCKET.encode()}, ["out"], {"network": network})
            assert await client.read((await client.build(action)).outputs["out"]) == b"401", script

    checkout = Checkout(work / "checkout", other.url)
    checkout.environment["BBB_TOKEN"] = token
    assert (await checkout.shell(status_of("host.docker.internal", worker))).stdout == "401"
