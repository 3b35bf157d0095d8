"""A tab of Chromium on one node. Selectors are those of Playwright."""

import asyncio
import json
import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from lab.tasks import wait_until

TIMEOUT_S = 120


class Tab:
    def __init__(self, process: subprocess.Popen[str], origin: str, folder: Path) -> None:
        self._process = process
        self._origin = origin
        self._folder = folder

    async def sign_in(self, token: str) -> None:
        await self._step("signIn", self._origin, token)

    async def open(self, path: str) -> int:
        """Returns the HTTP status."""
        [status] = await self._step("open", self._origin + path)
        return int(status)

    async def follow(self, selector: str) -> None:
        await self._step("follow", selector)

    async def submit(self, label: str, value: str) -> None:
        await self._step("fill", label, value)

    async def texts(self, selector: str) -> list[str]:
        return await self._step("texts", selector)

    async def rows(self, table: str) -> list[str]:
        return await self.texts(f'.table[aria-label="{table}"] tbody tr')

    async def links(self, selector: str) -> list[str]:
        return await self._step("links", selector)

    async def focus(self, selector: str) -> None:
        await self._step("focus", selector)

    async def click(self, selector: str) -> None:
        await self._step("click", selector)

    async def select(self, selector: str) -> None:
        """Selects the text of an element."""
        await self._step("select", selector)

    async def unselect(self) -> None:
        await self._step("unselect")

    async def focused(self) -> str:
        """The address of the link that has the focus, or else the label of the element."""
        [name] = await self._step("focused")
        return name

    async def shows(self, pattern: str, selector: str = "main", reopen: str = "") -> None:
        """Waits until the text matches. The page must refresh by itself, unless it is opened again at the path `reopen`."""
        text = ""

        async def matches() -> bool:
            nonlocal text
            if reopen:
                await self.open(reopen)
            text = " ".join(await self.texts(selector))
            return bool(re.search(pattern, text))

        try:
            await wait_until(f"the page shows {pattern}", matches, TIMEOUT_S)
        except TimeoutError as error:
            raise TimeoutError(f"{error}; it shows: {text}") from None

    async def inspect(self, name: str) -> None:
        """Takes screenshots, wide and narrow, light and dark. The page must be accessible, and show all cells at both widths."""
        problems = await self._step("inspect", str(self._folder / name))
        assert not problems, problems

    async def _step(self, *words: str) -> list[str]:
        assert self._process.stdin and self._process.stdout
        print(json.dumps(words), file=self._process.stdin, flush=True)
        line = await asyncio.to_thread(self._process.stdout.readline)
        assert line, f"the browser has failed at {words[0]}"
        return list(json.loads(line))


@contextmanager
def open_tab(origin: str, folder: Path) -> Iterator[Tab]:
    """Screenshots go to `folder`."""
    with subprocess.Popen(["node", Path(__file__).with_name("tab.mjs")], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as it:
        yield Tab(it, origin, folder)
