"""Reads the entries of packs, for tests that must know what a bucket holds without asking a node.

pack.rs and entry.rs in crates/storage/bucket-packs/src define the format.
"""

import struct
from collections import Counter
from collections.abc import Callable, Iterable
from typing import NamedTuple

HEADER = struct.Struct("<8sII32x")
ENTRY = struct.Struct("<16scc14xQ12xII")
KINDS = {b"b": "blob", b"r": "result", b"l": "log", b"a": "asset"}
VALUES = {b"u": "use", b"d": "deleted", b"l": "loose", b"p": "packed", b"c": "chunked"}


class Entry(NamedTuple):
    pack: str
    key: str
    kind: str
    value: str
    size_bytes: int
    offset: int
    length: int


def entries(packs: Iterable[str], read_start: Callable[[str], bytes]) -> list[Entry]:
    """Takes the keys of packs. Those after a gap in their series are left out, because no node reads them."""
    found = []
    next_numbers: Counter[str] = Counter()
    for name, pack in sorted((pack.rpartition("/")[2], pack) for pack in packs if "#" not in pack):
        series, number = name.split("-")
        if int(number, 16) != next_numbers[series]:
            continue
        next_numbers[series] += 1
        start = read_start(pack)
        magic, _, count = HEADER.unpack_from(start)
        assert magic == b"bbbpack2", f"{pack} is not a pack"
        for key, kind, value, *place in ENTRY.iter_unpack(start[HEADER.size :][: count * ENTRY.size]):
            found.append(Entry(pack, key.hex(), KINDS[kind], VALUES[value], *place))
    return found
