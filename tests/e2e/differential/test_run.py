"""Walks commits and edits through `run`. Each verdict and output must equal that of a fresh checkout on this machine."""

import asyncio
import math
import os
import random
import shlex
import shutil
import signal
from itertools import cycle, islice
from pathlib import Path

import pytest

from lab.cluster import Cluster
from lab.processes import run
from lab.recipes import RECIPE_TOOLS
from lab.runners import COLD_START, SHORT_HOLD, Checkout, until_no_runner_is_held
from lab.settings import rounds

from .programs import PARTS, TOOLS, Tool, show_tool
from .recipe_walk import COMMITS_PER_ROUND, Walk

pytestmark = [pytest.mark.release, pytest.mark.alone, pytest.mark.warns("NODE_IS_LOST"), pytest.mark.tools("network")]
NEEDS_TOOLS = pytest.mark.tools("bazel", "ccache", "cmake", "ninja", "go", "pre-commit")

STEPS = ("edit", "commit", "branch", "switch", "revert", "break", "delete", "rapid", "interrupt", "restart")


@NEEDS_TOOLS
@pytest.mark.parametrize("name", TOOLS)
async def test_a_runner_gives_what_a_fresh_checkout_gives(cluster: Cluster, work: Path, gates: Path, seed: int, name: str) -> None:
    tool, path = TOOLS[name], show_tool(name, gates)
    node = await cluster.add_node(2, f"--sandbox_folder={gates}")
    checkout = Checkout(work / "checkout", node.url, tool.first_files())
    branches = ["main"]
    verdicts = set()

    def edit(value: str = "") -> None:
        """All versions of a file have the same length."""
        checkout.write(tool.part(random.choice(PARTS), value or random.choice("123456789")))

    async def fresh() -> tuple[int, str]:
        folder, home = work / "fresh", work / "home"
        shutil.rmtree(folder, ignore_errors=True)
        shutil.copytree(checkout.folder, folder, symlinks=True)
        home.mkdir(exist_ok=True)
        # Bazel keeps its state outside the checkout. `clean` drops its outputs and all that its server has analysed.
        script = f"bazel clean; {tool.script}" if name == "bazel" else tool.script
        ended = await run("sh", "-c", script, code=None, cwd=folder, env={"PATH": path, "HOME": str(home), "USER": "ann"})
        return ended.code, ended.stdout

    async def compare(step: str, is_cold: bool) -> None:
        remote = await checkout.shell(tool.script, f"--env=PATH={path}", code=None)
        assert (remote.code, remote.stdout) == await fresh(), f"after {step}:\n{remote.stderr}"
        assert (COLD_START in remote.stderr) == is_cold, f"after {step}:\n{remote.stderr}"
        verdicts.add(remote.code == 0)

    await compare("the first commit", is_cold=True)
    assert verdicts == {True}, (await checkout.shell(tool.script, f"--env=PATH={path}", code=None)).stderr
    steps = [STEPS[number % len(STEPS)] for number in range(rounds(30))]
    random.shuffle(steps)
    for step in steps:
        if step in ("branch", "switch", "revert"):
            checkout.git("checkout", "--quiet", ".")
        match step:
            case "edit":
                edit()
            case "commit":
                for part in PARTS:
                    checkout.write(tool.part(part, random.choice("123456789")))
                checkout.commit()
            case "branch":
                branches.append(f"topic-{len(branches)}")
                checkout.git("switch", "--quiet", "-c", branches[-1])
                edit()
                checkout.commit()
            case "switch":
                checkout.git("switch", "--quiet", random.choice(branches))
            case "break":
                edit("?")
            case "delete":
                (checkout.folder / tool.part_path.format(random.choice(PARTS))).unlink(missing_ok=True)
            case "rapid":
                # The second version also has the time of the first.
                [(file, text)] = tool.part("a", "1").items()
                checkout.write({file: text})
                written = (checkout.folder / file).stat()
                await checkout.shell(tool.script, f"--env=PATH={path}", code=None)
                checkout.write(tool.part("a", "2"))
                os.utime(checkout.folder / file, ns=(written.st_atime_ns, written.st_mtime_ns))
            case "interrupt":
                edit()
                script = f"echo begun; sh -c {shlex.quote(tool.script)}; sleep 1000"
                with checkout.started(f"--env=PATH={path}", "sh", "-c", script) as call:
                    await call.line()
                    # The moment of the interruption is a random fault.
                    await asyncio.sleep(random.random() / 3)
                    call.process.send_signal(signal.SIGINT)
                    assert (await call.end()).code == 130
                edit()
            case "restart":
                await node.stop()
                await node.start()
        await compare(step, is_cold=step == "restart")
    assert verdicts == {True, False}


def commit(origin: Checkout, tool: Tool, change: str, number: int) -> Checkout:
    """Makes a commit in which each part may change, and returns the clone of its job."""
    for part in PARTS:
        if random.random() < 0.5 or change == "mend":
            origin.write(tool.part(part, random.choice("123456")))
    if change == "delete":
        (origin.folder / tool.part_path.format(random.choice(PARTS))).unlink(missing_ok=True)
    elif change != "mend":
        origin.write(tool.part(random.choice(PARTS), change))
    origin.commit()
    return origin.clone(origin.folder.parent / f"job-{number}", job=str(number))


async def in_fresh_clone(name: str, job: Checkout, path: str, work: Path) -> list[tuple[int, str]]:
    """The exit codes and the output of the steps that run."""
    tool, folder = TOOLS[name], work / "fresh"
    shutil.rmtree(folder, ignore_errors=True)
    job.clone(folder)
    (work / "home").mkdir(exist_ok=True)
    environment = {"PATH": path, "HOME": str(work / "home"), "USER": "ann"}
    build = f"bazel clean; {tool.build}" if name == "bazel" else tool.build
    ended = [await run("sh", "-c", build, code=None, cwd=folder, env=environment)]
    if ended[0].code == 0:
        ended.append(await run("sh", "-c", tool.test, code=None, cwd=folder, env=environment))
    return [(it.code, it.stdout) for it in ended]


@NEEDS_TOOLS
@pytest.mark.parametrize("name", TOOLS)
async def test_two_jobs_at_once_give_the_verdicts_of_fresh_clones(cluster: Cluster, work: Path, gates: Path, seed: int, name: str) -> None:
    tool, path = TOOLS[name], show_tool(name, gates)
    cluster.environment |= SHORT_HOLD
    node = await cluster.add_node(2, f"--sandbox_folder={gates}")
    origin = Checkout(work / "origin", node.url, tool.first_files())
    verdicts, cold_starts = set(), 0

    async def in_runner(job: Checkout) -> list[tuple[int, str]]:
        nonlocal cold_starts
        # As in CI, the second step runs only if the first has passed.
        ended = [await job.shell(tool.build, f"--env=PATH={path}", code=None)]
        if ended[0].code == 0:
            ended.append(await job.shell(tool.test, f"--env=PATH={path}", code=None))
        cold_starts += COLD_START in ended[0].stderr
        return [(it.code, it.stdout) for it in ended]

    changes = ["mend", "?", "mend", "delete", "7", "mend"] * (rounds(6) // 6 or 1)
    later = random.sample(changes, len(changes))
    for number, pair in enumerate(zip(["mend", *changes], ["mend", *later], strict=True)):
        jobs = [commit(origin, tool, change, 2 * number + index) for index, change in enumerate(pair)]
        await until_no_runner_is_held(node)
        for job, steps in zip(jobs, await asyncio.gather(*map(in_runner, jobs)), strict=True):
            assert steps == await in_fresh_clone(name, job, path, work), f"{job.folder.name} of {pair}"
            verdicts.add(steps[-1][0] == 0)
    assert (verdicts, cold_starts) == ({True, False}, 2)


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("name", [pytest.param(name, marks=pytest.mark.tools(*tools)) for name, tools in RECIPE_TOOLS.items()])
async def test_a_recipe_gives_the_verdicts_of_fresh_clones(cluster: Cluster, work: Path, gates: Path, seed: int, name: str) -> None:
    walk = await Walk.start(name, cluster, work, gates)
    own_faults = list(walk.project.faults())
    faults = list(islice(cycle(own_faults), math.ceil(rounds(30) / COMMITS_PER_ROUND)))
    for number, fault in enumerate(faults):
        await walk.round(fault, restarts=number % 3 == 1)
    assert set(faults) == set(own_faults) or "BBB_ROUNDS" in os.environ
