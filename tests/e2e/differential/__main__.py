"""Starts three nodes and an external worker, with a slow bucket, a policy and every shortcut, and compares all subjects on them at once."""

import argparse
import asyncio
import contextlib
import functools
import hashlib
import json
import re
import sys
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from urllib.parse import urlencode

from lab import loopback, tasks
from lab.node import Node
from lab.slow_cluster import Setup, new_cluster

from .comparison import compare, report, report_taken
from .edits import Edit, series
from .subject import Places, Remote, Subject
from .subjects import SUBJECTS, Bazel, Kept, kept

# The shortcuts that need a flag.
PERSISTENT_WORKERS = "--persistent_workers=6"
FLAGS = ["--write_back", PERSISTENT_WORKERS, "--reuse=on", "--lazy_inputs", "--recheck_every=3"]
# The shortcuts that only the nodes can count, with a pattern of their metrics. They need remote execution.
METRICS = {
    "entries written back": "buildbuildbuild_write_back_written_total",
    "rechecks": "bbb_rechecks_total",
    "actions with lazy inputs": r'bbb_recorded_actions_total\{inputs="lazy',
}
# Those that show in the table of actions, with a condition for their rows.
ROWS = {"actions of the external worker": "worker = 'w0@worker'", "reuses": "reuse = 'served'"}
# Nodes without access to /dev/fuse run their actions without these.
NEED_FUSE = {"reuses", "actions with lazy inputs"}
METRIC_TIMEOUT_S = 120
POLICY = f"""
[tokens]
main = "{hashlib.sha256(b"bbb_main").hexdigest()}"
worker = "{hashlib.sha256(b"bbb_worker").hexdigest()}"
pull = "{hashlib.sha256(b"bbb_pull").hexdigest()}"
[[rule]]
token = "main"
rights = ["execute", "upload"]
[[rule]]
token = "pull"
rights = ["execute", "upload"]
scope = "pull"
share = true
[[rule]]
token = "worker"
rights = ["work"]
share = true
[[rule]]
anyone = true
rights = ["pages", "metrics"]
"""


async def main(places: Places, tools: Sequence[type[Subject]], edits: Sequence[Edit], *, has_fuse: bool) -> bool:
    policy = places.work / "policy.toml"
    policy.write_text(POLICY)
    flags = [f"--policy={policy}", f"--sandbox_folder={places.gates}", *FLAGS]
    async with new_cluster(Setup(places.binary, folder=places.work), "nodes", *flags) as cluster:
        nodes = await cluster.add_nodes(0, 2, 2)
        worker_flags = [f"--sandbox_folder={places.gates}", PERSISTENT_WORKERS]
        await cluster.add_external_worker(nodes[1].port, 2, "bbb_worker", worker_flags)
        if Kept in tools:
            kept_flags = [f"--pool={kept.POOL}", f"--sandbox_cache={kept.FOLDER}", f"--cache_dir={places.work / 'ext4/cache'}"]
            await cluster.add_external_worker(nodes[2].port, 1, "bbb_worker", kept_flags)

        def remote_of(edit: Edit) -> Remote:
            """Each build uses the next node. The last fifth of the edits is a pull request."""
            return Remote(nodes[edit.number % len(nodes)].port, "bbb_main" if edit.number < 0.8 * len(edits) else "bbb_pull")

        if not all(await asyncio.gather(*(compare(tool, places, edits, remote_of) for tool in tools))):
            return False
        if Bazel in tools:
            report_taken("cluster: bytes read from other nodes", sum([await node.peer_bytes() for node in nodes]))
            counts = {shortcut: functools.partial(row_count, nodes[0], condition) for shortcut, condition in ROWS.items()}
            counts |= {shortcut: functools.partial(metric_sum, nodes, metric) for shortcut, metric in METRICS.items()}
            for shortcut, count in counts.items():
                if has_fuse or shortcut not in NEED_FUSE:
                    report_taken(f"cluster: {shortcut}", await when_positive(count))
            # A suspect tool goes cold, and the later edits would then not test it.
            suspects = await metric_sum(nodes, r'bbb_rechecks_total\{verdict="(?:suspect|wrong)_\w+')
            report(suspects == 0, f"cluster: rechecks that found a suspect: {suspects:.0f}")
    return True


async def metric_sum(nodes: Sequence[Node], metric: str) -> float:
    pages = b"".join([await loopback.request(node.port, "/metrics") for node in nodes]).decode()
    return sum(map(float, re.findall(rf"^{metric}\b.* (\S+)$", pages, re.MULTILINE)))


async def row_count(node: Node, condition: str) -> float:
    query = urlencode({"q": f"SELECT count(*) FROM actions WHERE {condition}"})
    return float(json.loads(await loopback.request(node.port, f"/data.json?{query}"))["answer"]["rows"][0][0])


async def when_positive(count: Callable[[], Awaitable[float]]) -> float:
    """Waits for work in the background. Returns 0 if none comes."""

    async def is_positive() -> bool:
        return await count() > 0

    with contextlib.suppress(TimeoutError):
        await tasks.wait_until("a count is positive", is_positive, METRIC_TIMEOUT_S)
    return await count()


if __name__ == "__main__":
    by_name = {tool.name(): tool for tool in SUBJECTS}
    parser = argparse.ArgumentParser(description=__doc__)
    for flag in ["--binary", "--clients", "--work", "--gates"]:
        parser.add_argument(flag, type=lambda path: Path(path).resolve(), required=True)
    for flag in ["--seed", "--edits"]:
        parser.add_argument(flag, type=int, required=True)
    parser.add_argument("--without_fuse", action="store_true")
    parser.add_argument("subjects", nargs="*", default=list(by_name))
    args = parser.parse_args()
    if not by_name.keys() >= set(args.subjects):
        parser.error(f"the subjects are: {', '.join(by_name)}")
    chosen = [by_name[name] for name in args.subjects]
    given = Places(args.binary, args.clients, args.work, args.gates)
    sys.exit(not tasks.run(main(given, chosen, series(args.seed, args.edits), has_fuse=not args.without_fuse)))
