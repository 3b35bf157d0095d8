"""Workers whose packages a test can update one by one."""

import subprocess
from pathlib import Path

from lab.actions import Action
from lab.client import Client
from lab.cluster import Cluster
from lab.node import Node
from lab.processes import mount_tmpfs
from lab.tasks import wait_until

# A running worker looks at its tools every second.
QUICK_CHECKS = {"BBB_TEST_TIMEOUT_SPEEDUP": "60"}


class Machine:
    """A `/usr` and an `/opt` that begin as those of the host."""

    def __init__(self, folder: Path) -> None:
        self.root = mount_tmpfs(folder)
        for name in ("usr", "upper", "work", "opt"):
            (self.root / name).mkdir()
        layers = f"lowerdir=/usr,upperdir={self.root}/upper,workdir={self.root}/work"
        subprocess.run(["mount", "-t", "overlay", "-o", layers, "usr", self.root / "usr"], check=True)
        mounts = f"mount --rbind {self.root}/usr /usr && mount --bind {self.root}/opt /opt"
        self.prelude = f"""exec unshare --mount sh -c '{mounts} && exec "$@"' sh "$@" """

    def install(self, path: str, content: str) -> None:
        """Replaces a file in one step, as dpkg does."""
        new = self._new_name(path)
        new.write_text(content)
        new.chmod(0o755)
        new.replace(new.with_suffix(""))

    def link(self, path: str, target: str) -> None:
        new = self._new_name(path)
        new.symlink_to(target)
        new.replace(new.with_suffix(""))

    async def start(self, cluster: Cluster, *flags: str) -> Node:
        [node] = await cluster.add_nodes(1, flags=flags, prelude=self.prelude)
        return node

    def _new_name(self, path: str) -> Path:
        new = self.root / f"{path.lstrip('/')}.new"
        new.parent.mkdir(parents=True, exist_ok=True)
        return new


def printing(text: str) -> str:
    return f"#!/bin/sh\necho {text}\n"


async def output(client: Client, action: Action) -> tuple[str, bool]:
    """The text of the action's file `out`, and whether that came from the cache."""
    result = await client.build(action)
    return (await client.read(result.outputs["out"])).decode().strip(), result.is_hit


async def until_missed(client: Client, action: Action) -> None:
    async def is_missed() -> bool:
        return await client.look_up(action) is None

    await wait_until(f"the result of {action.target} is a miss", is_missed, 180)
