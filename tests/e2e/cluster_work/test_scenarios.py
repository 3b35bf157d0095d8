# mypy: allow-untyped-decorators

import asyncio
import contextlib
import re
from pathlib import Path

import pytest

from lab.node import Node
from lab.processes import is_running, mount_tmpfs
from lab.project import Project
from lab.tasks import wait_until

from .site import SLOTS, Site, stopwatch, workers_of


async def test_a_new_node_takes_queued_actions(site: Site) -> None:
    load = asyncio.create_task(site.load("--seed=4", "--length_ms=3000", "--concurrency=30", "--count=30"))
    await wait_until("all slots are busy", lambda: site.runs("3.00000004").total() >= 3 * SLOTS, 20)
    await site.spare.start(site.nodes)
    assert "actions=30 failures=0" in await load
    assert site.spare.name in workers_of(await load)
    await site.spare.stop(20)


@pytest.mark.release
async def test_equal_actions_through_two_nodes_run_once(site: Site) -> None:
    projects = [Project(Path(__file__).with_name("project"), site.work / name) for name in ("one", "two")]
    # Both servers of Bazel are warm, so that the builds overlap.
    await asyncio.gather(*(project.bazel("build", "--nobuild", "//...") for project in projects))
    await asyncio.gather(*(project.build(node.url, "--jobs=6", "//...") for project, node in zip(projects, site.nodes, strict=False)))
    assert site.runs("2.77").total() == 6


async def begin_elsewhere(site: Site, accepting: Node, first_seed: int, seconds: int) -> tuple[str, str]:
    """Submits actions until one runs on another node. Returns the flag with its name, and its duration."""
    server, unwanted = f"--server={accepting.url}", []
    for seed in range(first_seed, first_seed + 12):
        started = await stopwatch("start", server, f"--seed={seed}", f"--length_ms={seconds * 1000}", "--patience_s=10")
        name, duration = f"--name={started.stdout.strip()}", f"{seconds}.000{seed:05}00000"
        if (await stopwatch("stage", server, name)).stdout.split()[-1] != accepting.name:
            break
        unwanted.append(name)
    assert name not in unwanted
    for other in unwanted:
        await stopwatch("cancel", server, other)
    await wait_until("the action runs", lambda: site.runs(duration), 10)
    return name, duration


async def test_another_node_finds_and_cancels_the_operations_of_a_dead_one(site: Site) -> None:
    _, accepting, other = site.nodes

    async def succeeds(command: str, name: str) -> bool:
        return (await stopwatch(command, f"--server={other.url}", name, code=None)).code == 0

    name, duration = await begin_elsewhere(site, accepting, first_seed=500, seconds=6)
    accepting.kill()
    await wait_until("another node knows the operation", lambda: succeeds("stage", name), 30)
    outcome = (await stopwatch("wait", f"--server={other.url}", name)).stdout
    assert outcome and "failure" not in outcome
    assert site.runs(duration).total() == 1

    await site.cluster.start([accepting])
    name, duration = await begin_elsewhere(site, accepting, first_seed=600, seconds=60)
    accepting.kill()
    await wait_until("another node cancels the operation", lambda: succeeds("cancel", name), 30)
    await wait_until("its process is killed", lambda: not is_running(f"sleep {duration}"), 10)


@pytest.mark.warns("DISK_IS_FULL", "WORKER_FAILS")
async def test_a_worker_with_a_full_disk_returns_its_tasks(site: Site) -> None:
    sound, full = site.nodes[2], site.spare
    await sound.stop(20)
    mount_tmpfs(full.cache, "24m")
    for node in (sound, full):
        node.flags.append("--platform=tier=spare")
    await site.cluster.start([sound, full])
    with contextlib.suppress(OSError):
        (full.cache / "filler").write_bytes(bytes(24 << 20))
    flags = ["--seed=7", "--length_ms=500", "--output_bytes=4000000", "--concurrency=6", "--count=12", "--property=tier=spare"]
    notes = await site.load(*flags, url=site.nodes[0].url)
    assert "actions=12 failures=0" in notes
    assert workers_of(notes)[sound.name] >= 6


async def test_an_action_that_suits_no_worker_fails_with_the_reason(site: Site) -> None:
    notes = await site.load("--seed=8", "--count=1", "--concurrency=1", "--property=OSFamily=amiga")
    assert "failure=FailedPrecondition" in notes
    assert re.search(r"failure=.*nearest_is_n[012],", notes)
    assert "OSFamily" in notes
