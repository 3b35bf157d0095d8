"""A developer's checkout of the project beside this file, and what they do in it."""

import asyncio
import os
import shutil
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

from ..bazel import Bazel
from ..settings import BINARY

PROGRAM_BYTES = 48_000_000


class Workspace:
    """Each step returns the seconds that the developer waits."""

    def __init__(self, version: int, folder: Path) -> None:
        shutil.copytree(Path(__file__).with_name("project"), folder)
        # Machine code, so that the program compresses as a real one does.
        with BINARY.open("rb") as code:
            (folder / "payload.bin").write_bytes(code.read(PROGRAM_BYTES))
        self._folder = folder
        self._bazel = Bazel(version, folder)

    async def chain(self, flags: Sequence[str]) -> float:
        self._edit("chain.txt", "{}")
        return await self._command("build", *flags, "//:chain_19")

    async def wide(self, flags: Sequence[str]) -> float:
        self._edit("wide.txt", "{}")
        return await self._command("build", *flags, "//:wide")

    async def edit_and_test(self, flags: Sequence[str]) -> float:
        self._edit("edited.c", 'const char edited[] = "{}";')
        return await self._command("test", *flags, "//:test")

    async def edit_and_download(self, flags: Sequence[str]) -> float:
        self._edit("edited.c", 'const char edited[] = "{}";')
        return await self._command("build", *flags, "//:program")

    async def nothing(self, flags: Sequence[str]) -> float:
        return await self._command("build", *flags, "//:constant")

    def close(self) -> None:
        self._bazel.close()

    def _edit(self, name: str, template: str) -> None:
        (self._folder / name).write_text(template.format(os.urandom(8).hex()) + "\n")

    async def _command(self, *words: str) -> float:
        began = time.monotonic()
        await asyncio.to_thread(self._bazel.run, *words)
        return time.monotonic() - began


@asynccontextmanager
async def new_workspace(version: int, folder: Path) -> AsyncIterator[Workspace]:
    workspace = Workspace(version, folder)
    try:
        yield workspace
    finally:
        workspace.close()
