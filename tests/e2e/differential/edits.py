"""A seeded series of edits to a program that consists of named numbers. Each subject writes that program in its own language."""

import itertools
import random
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from enum import StrEnum

Parts = Mapping[str, int]

# A hang takes a whole timeout, so only one of this many rounds has tests that fail or hang.
ROUNDS_PER_FAULT = 3


class Change(StrEnum):
    FIRST = "first build"
    OTHER_SIZE = "other size"
    SAME_SIZE = "same size"
    SAME_SECOND = "same size and second"
    REVERT = "revert"
    ADD = "add"
    RENAME = "rename"
    DELETE = "delete"
    BREAK = "syntax error"
    MEND = "mended syntax"
    # These leave the sources as they are.
    NEW_MACHINE = "new machine"
    FAIL_ONCE = "tests fail once"
    HANG_ONCE = "a test hangs once"


@dataclass(frozen=True)
class Edit:
    number: int
    change: Change
    parts: Parts  # After the edit.

    def __str__(self) -> str:
        return f"edit {self.number} ({self.change})"

    def expressions(self) -> dict[str, str]:
        """The value of each part as source text, with the syntax error if there is one."""
        return {name: f"{value} +* ?" if self.change is Change.BREAK else str(value) for name, value in sorted(self.parts.items())}


def series(seed: int, count: int) -> list[Edit]:
    """The first build and `count` edits. The first twelve edits have every kind of change."""
    chance = random.Random(seed)
    edits = [Edit(0, Change.FIRST, {"a": 10, "b": 20, "c": 30})]
    for change in itertools.islice(_changes(chance), count):
        edits.append(Edit(len(edits), change, _changed(edits, change, chance)))
    return edits


def _changes(chance: random.Random) -> Iterator[Change]:
    for number in itertools.count():
        groups = [
            [Change.SAME_SIZE, Change.SAME_SECOND],
            [Change.OTHER_SIZE, Change.REVERT],
            [Change.ADD],
            [Change.RENAME],
            [Change.DELETE],
            [Change.BREAK, Change.MEND],
            [Change.NEW_MACHINE],
        ]
        chance.shuffle(groups)
        # Tests come first, while no other failure has changed the scheduler's view of the workers.
        if number % ROUNDS_PER_FAULT == 0:
            yield from [Change.FAIL_ONCE, Change.HANG_ONCE]
        yield from itertools.chain(*groups)


def _changed(earlier: list[Edit], change: Change, chance: random.Random) -> Parts:
    parts = dict(earlier[-1].parts)
    name = chance.choice(sorted(parts))
    # There are few names, so that deleted files come back with another content.
    unused = chance.choice([it for it in "abcdef" if it not in parts] or [name])
    short, long = range(10, 100), range(1000, 10_000)
    same_size, other_size = (short, long) if parts[name] in short else (long, short)
    match change:
        case Change.SAME_SIZE | Change.SAME_SECOND | Change.MEND:
            parts[name] = chance.choice([value for value in same_size if value != parts[name]])
        case Change.OTHER_SIZE:
            parts[name] = chance.choice(other_size)
        case Change.REVERT:
            return chance.choice([edit.parts for edit in earlier if edit.parts != parts])
        case Change.ADD:
            parts[unused] = chance.choice(short)
        case Change.RENAME:
            parts[unused] = parts.pop(name)
        case Change.DELETE if len(parts) > 1:
            del parts[name]
    return parts
