"""The cluster of a test, and what its operator asks of it."""

import json
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from lab.node import Node
from lab.processes import run
from lab.runners import Checkout
from lab.settings import BINARY

from .tab import Tab


@dataclass
class Site:
    # Each has one slot. The first schedules, and the tab is on the second.
    nodes: list[Node]
    tab: Tab
    folder: Path
    secret: str

    async def command(self, *words: str) -> str:
        """Runs a subcommand as the administrator."""
        environment = {"HOME": str(self.folder), "BBB_SERVER": self.nodes[1].url, "BBB_TOKEN": self.secret}
        return (await run(BINARY, *words, env=environment)).stdout

    async def token(self, name: str, *flags: str) -> str:
        return (await self.command("token", "create", name, *flags)).strip()

    async def checkout(self, identity: str, files: dict[str, str] | None = None) -> Checkout:
        checkout = Checkout(self.folder / identity, self.nodes[0].url, files)
        checkout.git("remote", "add", "origin", "git@example.com:acme/app.git")
        checkout.environment["BBB_TOKEN"] = await self.token(identity)
        return checkout

    async def json(self, path: str) -> dict[str, Any]:
        return dict(json.loads((await self.nodes[1].get(path))[1]))

    async def metric(self, series: str) -> float:
        """The sum over both nodes."""
        pages = [(await node.get("/metrics"))[1].decode() for node in self.nodes]
        values = re.findall(rf"(?m)^{re.escape(series)} (\S+)$", "".join(pages))
        assert values, f"no node has {series}"
        return sum(map(float, values))
