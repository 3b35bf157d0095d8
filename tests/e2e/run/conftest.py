import hashlib
from pathlib import Path

import pytest

from lab.cluster import Cluster
from lab.node import Node
from lab.runners import Checkout

RULES = """
[[rule]]
token = "ci/*"
rights = ["execute", "upload", "network", "run", "events", "pages", "admin"]
max_slots = 1

[[rule]]
token = "dev/*"
rights = ["execute", "run", "events"]

[[rule]]
token = "plain/*"
rights = ["execute"]

[[rule]]
token = "worker/*"
rights = ["work"]
secrets = true

[[rule]]
anyone = true
rights = ["pages"]
"""


@pytest.fixture
async def node(cluster: Cluster) -> Node:
    """A node with one slot, and no flag for `run`."""
    return await cluster.add_node(1)


@pytest.fixture
def checkout(node: Node, work: Path) -> Checkout:
    return Checkout(work / "checkout", node.url)


@pytest.fixture
def policy(work: Path) -> Path:
    """It has the token `bbb_KIND` for each rule `KIND/*`, and `bbb_bob` for a second developer."""
    names = {f"{kind}/1": kind for kind in ("ci", "dev", "plain", "worker")} | {"dev/bob": "bob"}
    tokens = "".join(f'"{name}" = "{hashlib.sha256(f"bbb_{secret}".encode()).hexdigest()}"\n' for name, secret in names.items())
    (work / "policy.toml").write_text(f"[tokens]\n{tokens}{RULES}")
    return work / "policy.toml"
