"""Some time of a company's peak, at two lengths: what its rows cost a node, and the small builds that ran among them."""

import asyncio
import time
import uuid
from collections.abc import Awaitable, Callable
from statistics import median

from .. import loopback
from ..actions import Action
from ..client import WrongAnswer
from ..node import Node
from ..runner import Run
from ..slow_cluster import SlowCluster, new_cluster
from ..traffic import Traffic
from .company import BUILD_S, ROWS_PER_S, US, Wave, build_row, columns
from .journal import NODE_FLAGS, Journal

SMALL_BUILD_ACTIONS = 200
SAMPLES = 3
EDITED_FILE = "config.h"
DAY_S = 86400
MIB = 1 << 20


class SmallBuild:
    """Executes its actions one after another during these seconds. Each of them reads the edited file."""

    def __init__(self, user: str, seconds: range) -> None:
        self.invocation = str(uuid.uuid4())
        self.row = build_row(self.invocation, user, seconds.start, len(seconds))
        self.actions = [
            Action(f"cc {user}{number}.c", {EDITED_FILE: self.invocation.encode()}, [f"{number}.o"], target=f"//{user}:{number}")
            for number in range(SMALL_BUILD_ACTIONS)
        ]
        self._seconds = seconds

    def action_rows(self, second: int) -> list[str]:
        rows = []
        for number, action in enumerate(self.actions):
            if self._seconds[number * len(self._seconds) // SMALL_BUILD_ACTIONS] == second:
                digest = columns(digest_function="sha256", action="{}/{}".format(*action.digest))
                request = f"{digest},{columns(ts=second * US + number, invocation=self.invocation, target=action.target, tool='bazel')}"
                result = columns(outcome="executed", miss_reason="input", exit_code=0, shape=hash(action.target) % (1 << 52) + 1)
                rows += [f'{request},"outcome":"miss"', f'{request},{result},"output":"{number}.o"']
        return rows


async def measure(run: Run) -> None:
    for length_s in (run.scaled(BUILD_S // 10, least=2), run.scaled(BUILD_S, least=20)):
        case = f"{length_s * ROWS_PER_S:,} rows"
        began_s = (int(time.time()) // DAY_S - 1) * DAY_S
        async with new_cluster(run.setup, str(length_s), *NODE_FLAGS) as cluster:
            journal = Journal(cluster)
            rebuilds = await record(cluster, journal, range(began_s, began_s + length_s))
            cpu_s, memory_bytes = await journal.compact()
            run.report(f"{case}: indexing and compacting", f"{cpu_s / length_s:.2f} cores", f"at most {memory_bytes // MIB} MiB")
            await measure_new_node(run, case, cluster, journal, rebuilds)

            files = {request.key for request in await action_files(cluster, "PUT", since=0)}
            since, later_s = time.time(), began_s + length_s + 3600
            await record(cluster, journal, range(later_s, later_s + max(2, length_s // 10)))
            await journal.compact()
            rewritten = sum(request.written_bytes for request in await action_files(cluster, "PUT", since) if request.key in files)
            run.report(f"{case}: adding a tenth", f"rewrites {rewritten / MIB:.0f} MiB", f"of {len(files)} files")


async def record(cluster: SlowCluster, journal: Journal, seconds: range) -> list[SmallBuild]:
    """Writes the peak. A few users build in its first half, edit, and build in the second. Returns their second builds."""
    halves = seconds[: len(seconds) // 2], seconds[len(seconds) // 2 :]
    builds = [SmallBuild(f"sample{number}", half) for half in halves for number in range(SAMPLES)]
    async with cluster.bucket.without_latency():
        (node,) = await cluster.add_nodes(0)
        await cluster.client(node).upload_inputs(action for build in builds for action in build.actions)
        await node.stop()
        for began_s in seconds[::BUILD_S]:
            wave = Wave(began_s, min(BUILD_S, seconds.stop - began_s))
            for second in wave.seconds:
                rows = [*wave.action_rows(second), *(row for build in builds for row in build.action_rows(second))]
                await journal.write("actions", second, rows)
            await journal.write("invocations", wave.seconds.stop, wave.build_rows())
        await journal.write("invocations", seconds.stop, [build.row for build in builds])
    return builds[SAMPLES:]


async def measure_new_node(run: Run, case: str, cluster: SlowCluster, journal: Journal, builds: list[SmallBuild]) -> None:
    began = time.time()
    (node,) = await cluster.add_nodes(0)
    await journal.wait_for_index(node, ["invocations"])
    listed_s = time.time() - began
    await journal.wait_for_index(node)
    index_bytes = sum(file.stat().st_size for file in node.folder.glob("cache/insight/index/*.sqlite"))
    details = f"all tables after {time.time() - began:.1f} s and {node.cpu_s():.1f} s of CPU, in {index_bytes / MIB:.0f} MiB of disk"
    run.report(f"{case}: a new node lists the builds", f"{listed_s:.1f} s", details)

    stored = sum(request.written_bytes for request in await action_files(cluster, "PUT", since=0))
    questions: dict[str, tuple[Callable[[str], Awaitable[bytes]], str]] = {
        "the page of a small build": (lambda build: loopback.request(node.port, f"/i/{build}/actions"), "//sample"),
        "`why`": (lambda build: why(run, node, build), EDITED_FILE),
    }
    for name, (ask, expected) in questions.items():
        samples = []
        for build in builds:
            began = time.time()
            if expected not in (answer := (await ask(build.invocation)).decode()):
                raise WrongAnswer(f"{name} lacks {expected}: {answer}")
            took_s, reads = time.time() - began, await action_files(cluster, "GET", began)
            samples.append((took_s, reads.read_bytes() / stored, len(reads.in_a_row())))
        took_s, share, in_a_row = map(median, zip(*samples, strict=True))
        run.report(f"{case}: {name}", f"{took_s:.2f} s", f"reads {share:.1%} of {stored / MIB:.0f} MiB, {in_a_row} requests in a row")
    await node.stop()


async def why(run: Run, node: Node, build: str) -> bytes:
    server = f"--server=http://{loopback.HOST}:{node.port}"
    process = await asyncio.create_subprocess_exec(run.setup.binary, "why", build, server, stdout=asyncio.subprocess.PIPE)
    return (await process.communicate())[0]


async def action_files(cluster: SlowCluster, kind: str, since: float) -> Traffic:
    return Traffic(request for request in (await cluster.bucket.traffic(since)).of_kind(kind) if "/tables/actions/" in request.key)
