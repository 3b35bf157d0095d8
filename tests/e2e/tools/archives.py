"""`cache save` and `cache restore` with odd folders and hostile entries. Prints "pass WHAT" or "fail WHAT"."""

import hashlib
import json
import os
import pty
import random
import subprocess
from pathlib import Path

from wire import ONE, TWO, cache, call, command, expect


def contents(folder: str) -> dict[Path, object]:
    def describe(path: Path) -> object:
        if path.is_symlink():
            return path.readlink()
        return None if path.is_dir() else (hashlib.sha256(path.read_bytes()).hexdigest(), os.access(path, os.X_OK))

    return {path.relative_to(folder): describe(path) for path in Path(folder).rglob("*")}


def round_trip() -> None:
    Path("saved/deps/empty").mkdir(parents=True)
    large = random.Random(2).randbytes(5_000_000)
    for name, data in [("large", large), ("twin", large), ("nothing", b""), ("é <b>\n", b"text"), ("run", b"#!/bin/sh")]:
        Path("saved/deps", name).write_bytes(data)
    Path("saved/deps/run").chmod(0o755)
    Path("saved/deps/link").symlink_to("/usr/bin/env")
    cache(ONE, "save", "deps-linux-1", "./deps/", "--directory=saved")
    terminal, its_end = pty.openpty()
    subprocess.run(command(TWO, "restore", "deps-linux-1", "--directory=restored"), stdout=its_end, stderr=its_end, check=True)
    expect("a terminal gets a progress bar", b"Restoring [" in os.read(terminal, 10_000), True)
    expect("files, modes, links and empty folders come back", contents("restored"), contents("saved"))
    Path("saved/deps/run").write_bytes(b"changed")
    expect("a save uploads only what changed", cache(ONE, "save", "deps-linux-2", "deps", "--directory=saved").endswith(" B\n"), True)
    said = cache(TWO, "restore", "deps-linux-3", "--fallback=deps-mac-", "--fallback=deps-", "--directory=restored")
    expect(
        "a fallback finds the latest save, and writes what changed",
        said.split(", down")[0],
        'fallback "deps-linux-2": 9.5 MiB; wrote 1 files',
    )
    expect("so that all is equal again", contents("restored"), contents("saved"))
    expect("a fallback must end in a separator", "ends in one of" in cache(TWO, "restore", "k", "--fallback=dep"), True)
    for path in ["../saved", "/etc", "absent"]:
        expect(f"{path} cannot be saved", cache(ONE, "save", "k", path, "--directory=saved").startswith("error"), True)


def field(number: int, value: bytes) -> bytes:
    return bytes([number << 3 | 2, len(value)]) + value


def stored(data: bytes) -> bytes:
    """Uploads a small blob, and returns its `Digest` message."""
    hash_ = hashlib.sha256(data).hexdigest()
    call("PUT", f"/cas/{hash_}", data)
    return field(1, hash_.encode()) + bytes([0x10, len(data)])


def save_tree(key: str, root: bytes, paths: list[str]) -> int:
    stored(root)
    entry = {"key": key, "hash": hashlib.sha256(root).hexdigest(), "size": len(root), "paths": paths, "content_bytes": 0}
    return call("POST", "/files/save", json.dumps(entry).encode()).status


def hostile_entries() -> None:
    Path("outside").mkdir()
    Path("outside/run").write_bytes(b"mine")
    before = contents("outside")
    Path("linked").mkdir()
    Path("linked/deps").symlink_to("../outside")
    cache(TWO, "restore", "deps-linux-2", "--directory=linked")
    expect("a link in the way is replaced, not followed", [contents("outside"), contents("linked")], [before, contents("saved")])

    def file(name: bytes) -> bytes:
        return field(1, field(1, name) + field(2, stored(b"theirs")))

    link = field(3, field(1, b"a") + field(2, b"../outside"))
    folder = field(2, field(1, b"a") + field(2, stored(file(b"run"))))
    expect("a tree made by hand is taken", save_tree("plain", folder, ["a"]), 200)
    trees = [file(b"../outside/run"), field(2, field(1, b"..") + field(2, stored(file(b"run")))), folder + link]
    expect("one with a name that leads outside is not", [save_tree("hostile", tree, []) for tree in trees], [400] * 3)
    save_tree("paths", folder, ["../outside"])
    expect("nor does a client use such paths", "not valid" in cache(TWO, "restore", "paths", "--directory=victim"), True)
    save_tree("more", file(b"Makefile") + folder, ["a"])
    cache(TWO, "restore", "more", "a", "--directory=named")
    expect("nothing beside the saved paths is written", sorted(map(str, contents("named"))), ["a", "a/run"])
    save_tree("less", folder, ["a", "b"])
    expect("an entry that lacks one of its paths is no hit", "not valid" in cache(TWO, "restore", "less", "--directory=victim"), True)
    save_tree("below", folder, ["a/run"])
    save_tree("link", link, ["a"])
    outcomes = [cache(TWO, "restore", key, "--directory=victim").split()[0] for key in ["link", "below", "plain"]]
    expect("one entry's link does not lead the next one outside", [outcomes, contents("outside")], [["hit", "miss", "hit"], before])


round_trip()
hostile_entries()
