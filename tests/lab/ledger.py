"""The program `ledger`, which writes generated blobs and results, notes the acknowledged ones, and verifies them on any node."""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from .network import LOOPBACK, Host
from .node import Node
from .packs import Entry
from .processes import Word, run
from .settings import TRIAL


@dataclass(frozen=True)
class Totals:
    blobs: int
    results: int
    failures: int
    # One line for each of the first 20 failures.
    errors: str


class Ledger:
    """The methods that begin with `try_` return failures, and the others allow none."""

    def __init__(self, path: Path, host: Host = LOOPBACK) -> None:
        """The client runs on `host`."""
        path.touch()
        self._path = path
        self._host = host

    async def write(self, node: Node, seed: int, steps: int, *flags: str) -> Totals:
        return _without_failures(await self.try_write(node, seed, f"--steps={steps}", *flags))

    async def try_write(self, node: Node, seed: int, *flags: str) -> Totals:
        return await self._run("write", f"--server={node.url}", f"--seed={seed}", *flags)

    async def verify(self, node: Node, *flags: str) -> Totals:
        """The node serves every entry, byte for byte."""
        return _without_failures(await self.try_verify(node, *flags))

    async def try_verify(self, node: Node, *flags: str) -> Totals:
        return await self._run("verify", f"--server={node.url}", *flags)

    async def audit(self, entries: Iterable[Entry]) -> Totals:
        """Each result that the bucket has also has its blobs there. Counts what the bucket has."""
        keys = self._path.with_suffix(".keys")
        keys.write_text("".join(f"{entry.key}\n" for entry in entries if entry.value in ("packed", "chunked")))
        return _without_failures(await self._run("audit", f"--keys={keys}"))

    def count(self, *kinds: str) -> int:
        """The distinct entries of these kinds, or of all: `blob`, `result`, and `sized` for a blob of a given size."""
        return len(self._lines(kinds))

    def only(self, *kinds: str) -> "Ledger":
        """A copy with the entries of these kinds."""
        copy = Ledger(self._path.with_suffix("." + "-".join(kinds)), self._host)
        copy._path.write_text("".join(self._lines(kinds)))
        return copy

    def _lines(self, kinds: tuple[str, ...]) -> list[str]:
        lines = dict.fromkeys(self._path.read_text().splitlines(keepends=True))
        return [line for line in lines if not kinds or line.split()[0] in kinds]

    async def _run(self, *words: Word) -> Totals:
        finished = await run(*self._host.command(TRIAL / "ledger", *words, f"--ledger={self._path}"), code=None)
        totals = dict(re.findall(r"(\w+)=(\d+)", finished.stdout))
        assert "failures" in totals, finished.output
        return Totals(int(totals["blobs"]), int(totals["results"]), int(totals["failures"]), finished.stderr)


def _without_failures(totals: Totals) -> Totals:
    assert totals.failures == 0, totals.errors
    return totals
