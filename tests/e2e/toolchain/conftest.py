# mypy: allow-untyped-decorators

import asyncio
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab.node import Node
from lab.registry import running_registry
from lab.settings import BINARY

COMPILERS = {
    # Stands in for a compiler without C++17.
    "old/gcc": 'case $* in *c++17*) exit 1 ;; esac\nexec /usr/bin/gcc "$@"',
    "cross-cc": 'exec /usr/bin/clang --target=riscv64-linux-gnu "$@"',
}


@pytest.fixture(scope="session", autouse=True)
def node(work: Path) -> Iterator[None]:
    """Sets BBB_SERVER, and BBB_IMAGE to an image that has this machine's /usr."""
    root = work / "root"
    for name in ("usr", "old"):
        (root / name).mkdir(parents=True)
    for name in ("bin", "sbin", "lib", "lib64"):
        (root / name).symlink_to(f"usr/{name}")
    for path, script in COMPILERS.items():
        (root / path).write_text(f"#!/bin/sh\n{script}\n")
        (root / path).chmod(0o755)
    with running_registry(work / "registry") as registry:
        node = Node(BINARY, work / "node", 2, [f"--allowed_images={registry.address}", "--image_folder=/usr"], "true")
        os.environ.update(BBB_IMAGE=registry.push("tools:1", "-C", root, "."), BBB_SERVER=node.url)
        asyncio.run(node.start())
        yield
        asyncio.run(node.stop())
