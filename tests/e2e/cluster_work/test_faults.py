"""Faults during builds, and the delays that they cause."""

import asyncio
import itertools
import random
import re
import time

from lab.cluster import agree
from lab.node import Node
from lab.project import SLOW_COMPILE, Build, Project
from lab.settings import by_length
from lab.tasks import wait_until

from .site import Site, stopwatch, workers_of

# The length of the actions whose delays are measured.
LENGTH = "--length_ms=1500"
KINDS = ("kill", "pause", "cut")
ROLES = ("worker", "accepting", "scheduler")


async def build_undisturbed(site: Site, library: Project) -> Build:
    names = {node.name for node in site.nodes}
    notes = await site.load("--seed=1", "--length_ms=1000", "--concurrency=12", "--count=24")
    assert "actions=24 failures=0" in notes
    assert workers_of(notes).keys() == names
    build = await site.build(library, "undisturbed")
    assert build.local == 0
    assert build.workers == names
    assert len(build.outputs) >= 100
    return build


async def inject(site: Site, kind: str, node: Node) -> None:
    if kind == "kill":
        node.kill()
        await asyncio.sleep(3)
        await node.start(site.cluster.running())
    elif kind == "pause":
        with node.paused():
            await asyncio.sleep(10)
    else:
        site.network.cut_off(node.host)
        await asyncio.sleep(6)
        site.network.reconnect(node.host)


async def test_builds_and_actions_survive_faults_of_each_role(site: Site, library: Project, seed: int) -> None:
    undisturbed = await build_undisturbed(site, library)
    enough, moments, hits = site.work / "enough", [f"{time.time_ns() // 10**6} nothing"], 0

    async def build_until_enough() -> None:
        for salt in itertools.takewhile(lambda _: not enough.exists(), itertools.count()):
            build = await site.build(library, salt)
            assert build.outputs == undisturbed.outputs
            assert build.local == 0

    async def break_node(kind: str, role: str, node: Node) -> None:
        nonlocal hits
        try:
            await wait_until("it runs an action of a build", lambda: node.runs(SLOW_COMPILE), 60)
            hits += 1
        except TimeoutError:
            print(f"{node} runs no action of a build")
        moments.append(f"{time.time_ns() // 10**6} {kind} of {role} {node}")
        await inject(site, kind, node)
        await agree(site.nodes)
        # The delayed actions end before the next fault.
        await asyncio.sleep(2)

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(build_until_enough())
        load = tasks.create_task(site.load("--seed=2", LENGTH, "--concurrency=3", f"--until={enough}"))
        # The time before the first fault gives the baseline.
        await asyncio.sleep(4)
        for kind, role in by_length(list(zip(KINDS, ROLES, strict=True)), list(itertools.product(KINDS, ROLES))):
            await break_node(kind, role, await site.in_role(role))
        for number in range(by_length(0, 2)):
            await asyncio.sleep(random.uniform(0, 3))
            await break_node(random.choice(KINDS), f"random-moment-{number}", random.choice(site.nodes))
        enough.touch()
    assert hits >= 2
    assert " failures=0" in load.result(), re.findall(".* failure=.*", load.result())

    (site.work / "notes").write_text(load.result())
    (site.work / "faults").write_text("".join(f"{moment}\n" for moment in moments))
    costs = (await stopwatch("cost", f"--notes={site.work}/notes", f"--faults={site.work}/faults", LENGTH)).stdout
    print(costs)
    assert len(costs.splitlines()) == by_length(4, 12)


async def test_a_drain_neither_loses_nor_repeats_an_action(site: Site, library: Project) -> None:
    enough = site.work / "enough"
    async with asyncio.TaskGroup() as tasks:
        load = tasks.create_task(site.load("--seed=3", "--length_ms=2000", "--concurrency=4", f"--until={enough}"))
        build = tasks.create_task(site.build(library, "drains"))
        await wait_until("the build runs", lambda: any(node.runs(SLOW_COMPILE) for node in site.nodes), 120)
        for node in site.nodes:
            # Less than --drain_timeout. It waits for its clients' actions, and a compile can take half a minute beside other suites.
            await node.stop(90)
            await site.cluster.start([node])
            await asyncio.sleep(1.5)
        await build
        enough.touch()
    assert " failures=0" in load.result()
    assert not re.search(" executed=[^1]", load.result()), "no action was submitted twice"
    assert {count for duration, count in site.runs().items() if re.search(r"\.\d{13}$", duration)} == {1}
