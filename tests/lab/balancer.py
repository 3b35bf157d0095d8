"""The program `front`, which balances connections between nodes."""

import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from .node import Node
from .processes import serving
from .settings import TRIAL
from .tasks import wait_for


class Balancer:
    def __init__(self, log: Path) -> None:
        self._log = log
        self.port = int(wait_for("the balancer listens", lambda: re.search(r"front listens on .*:(\d+)\n", log.read_text()))[1])
        self.url = f"grpc://127.0.0.1:{self.port}"

    def healthy(self) -> set[str]:
        """The names of the nodes that it takes to be up."""
        states = dict(re.findall(r"(\S+) is (up|down)", self._log.read_text()))
        return {name for name, state in states.items() if state == "up"}

    def choices(self) -> list[str]:
        """The name of the node that each connection went to."""
        return re.findall(r" goes to (.*)", self._log.read_text())


@contextmanager
def balancer(folder: Path, nodes: Sequence[Node], *flags: str) -> Iterator[Balancer]:
    log = folder / "balancer.log"
    with serving(log, TRIAL / "front", *flags, *(f"{node.name}={node.host.at(node.port)}" for node in nodes)):
        yield Balancer(log)
