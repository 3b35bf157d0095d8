"""Which worker gets a call, and what an autoscaler is told about that worker."""

import json
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest

from lab.cluster import Cluster
from lab.node import Node
from lab.runners import Checkout, RunningCall
from lab.tasks import wait_until


@contextmanager
def step(checkout: Checkout, job: str, gate: Path) -> Iterator[RunningCall]:
    """A call of the job that prints a line, and then waits for the gate."""
    checkout.environment["BBB_JOB"] = job
    with checkout.started("sh", "-c", f"echo begun; until [ -e {gate} ]; do sleep 0.1; done") as call:
        yield call


async def demand(node: Node) -> dict[str, Any]:
    return dict(json.loads((await node.get("/api/v1/scale"))[1]))


async def test_the_calls_of_one_caller_spread_over_the_workers(cluster: Cluster, work: Path, gates: Path) -> None:
    workers = await cluster.add_nodes(4, 4, flags=[f"--sandbox_folder={gates}"])
    checkout = Checkout(work / "checkout", workers[0].url)

    async def is_reported() -> bool:
        return bool(json.loads((await workers[0].get("/status.json"))[1])["runners"])

    with ExitStack() as stack:
        calls = []
        for job in ("first", "second"):
            calls.append(stack.enter_context(step(checkout, job, gates / "open")))
            assert await calls[-1].line() == "begun\n"
            await wait_until("the scheduler knows the busy runner", is_reported, 60)
        assert all(worker.runs(f"{gates}/open") for worker in workers)
        (gates / "open").touch()
        assert [(await call.end()).code for call in calls] == [0, 0]


async def test_a_call_prefers_a_regular_worker_to_a_less_busy_preemptible_one(cluster: Cluster, work: Path, gates: Path) -> None:
    regular = await cluster.add_node(1, f"--sandbox_folder={gates}")
    spot = await cluster.add_node(4, f"--sandbox_folder={gates}", "--preemptible")
    checkout = Checkout(work / "checkout", regular.url)
    with ExitStack() as stack:
        calls = []
        for job, worker in (("first", regular), ("second", regular), ("third", spot)):
            calls.append(stack.enter_context(step(checkout, job, gates / job)))
            assert await calls[-1].line() == "begun\n"
            assert worker.runs(f"{gates}/{job}")
        for job in ("first", "second", "third"):
            (gates / job).touch()
        assert [(await call.end()).code for call in calls] == [0, 0, 0]


async def test_one_caller_cannot_take_all_places(cluster: Cluster, policy: Path, work: Path, gates: Path) -> None:
    node = await cluster.add_node(1, f"--policy={policy}", f"--sandbox_folder={gates}")
    checkout = Checkout(work / "checkout", node.url)
    checkout.environment["BBB_TOKEN"] = "bbb_dev"
    with step(checkout, "first", gates / "open") as first, step(checkout, "second", gates / "open") as second:
        assert [await first.line(), await second.line()] == ["begun\n"] * 2
        checkout.environment |= {"BBB_TOKEN": "bbb_bob", "BBB_JOB": "third"}
        await checkout.run("true")
        (gates / "open").touch()
        assert [(await first.end()).code, (await second.end()).code] == [0, 0]


async def test_a_worker_with_a_call_is_not_offered_for_removal(cluster: Cluster, work: Path, gates: Path) -> None:
    node, *workers = await cluster.add_nodes(0, 4, 4, flags=[f"--sandbox_folder={gates}"])
    with step(Checkout(work / "checkout", node.url), "job", gates / "open") as call:
        assert await call.line() == "begun\n"
        [idle] = (worker.name for worker in workers if not worker.runs(f"{gates}/open"))
        told = await demand(node)
        assert (set(told["idle_workers"]) - {node.name}, told["desired_slots"]) == ({idle}, 4)
        (gates / "open").touch()
        assert (await call.end()).code == 0


@pytest.mark.warns("mixed_sandboxes")
async def test_a_step_waits_for_the_worker_that_holds_its_runner(cluster: Cluster, work: Path, gates: Path) -> None:
    worker = await cluster.add_node(1, f"--sandbox_folder={gates}")
    checkout = Checkout(work / "checkout", worker.url)
    checkout.environment["BBB_JOB"] = "ours"
    await checkout.shell("touch built")
    held = await demand(worker)
    assert (held["idle_workers"], held["desired_slots"]) == ([], 1)
    with step(checkout, "first", gates / "open") as first, step(checkout, "second", gates / "open") as second:
        assert [await first.line(), await second.line()] == ["begun\n"] * 2
        await cluster.add_node(1)
        checkout.environment["BBB_JOB"] = "ours"
        with checkout.started("test", "-e", "built") as ours:

            async def has_arrived() -> bool:
                return bool((await worker.cluster_page())["work"]["queued"]) or ours.process.poll() is not None

            await wait_until("the step waits", has_arrived, 60)
            checkout.environment["BBB_JOB"] = "third"
            await checkout.run("true")
            (gates / "open").touch()
            assert [(await call.end()).code for call in (ours, first, second)] == [0, 0, 0]
