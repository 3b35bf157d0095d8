"""The cluster of the suite, and its client `stopwatch`, whose actions sleep for a time that tells them apart."""

import re
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

from lab.balancer import Balancer
from lab.cluster import Cluster
from lab.network import Network
from lab.node import Node
from lab.processes import Finished, run
from lab.project import Build, Project
from lab.settings import TRIAL

SLOTS = 4


@dataclass(frozen=True)
class Site:
    cluster: Cluster
    network: Network
    front: Balancer
    work: Path
    nodes: list[Node]
    spare: Node

    async def load(self, *flags: str, url: str = "") -> str:
        """Runs actions, and returns a line for each and one with the totals."""
        return (await stopwatch("load", f"--server={url or self.front.url}", *flags, code=None)).stdout

    async def build(self, project: Project, salt: object) -> Build:
        """No action is a cache hit, unless an earlier build had the same salt."""
        flags = ["--remote_timeout=60", "--remote_retries=10", "--config=slow", "--jobs=6"]
        return await project.build(self.front.url, *flags, f"--action_env=SEED={salt}", "//:some")

    def runs(self, prefix: str = "") -> Counter[str]:
        """How often each sleep has begun whose duration starts with this text."""
        return Counter(line.split()[0] for line in (self.work / "runs").read_text().splitlines() if line.startswith(prefix))

    async def in_role(self, role: str) -> Node:
        """The accepting node is the last one besides the scheduler that got a connection."""
        scheduler = (await self.nodes[0].cluster_page())["work"]["scheduler"]
        accepting = [name for name in self.front.choices() if name != scheduler][-1]
        roles = {scheduler: "scheduler", accepting: "accepting"}
        return next(node for node in self.nodes if roles.get(node.name, "worker") == role)


async def stopwatch(*words: str, code: int | None = 0) -> Finished:
    return await run(TRIAL / "stopwatch", *words, code=code)


def workers_of(notes: str) -> Counter[str]:
    return Counter(re.findall(r" worker=(\S+) ", notes))
