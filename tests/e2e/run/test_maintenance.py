"""Nodes and workers that stop gracefully fail no call, and let their CI jobs end."""

import json
import signal
import socket
from contextlib import ExitStack
from pathlib import Path

import pytest

from lab.call_pages import ended_calls, page
from lab.cluster import Cluster
from lab.node import Node
from lab.runners import SHORT_HOLD, Checkout, RunningCall, show
from lab.settings import BINARY
from lab.tasks import wait_until

WAITING = "Waiting up to 60 minutes for calls of run: "
ONE_JOB = "the next steps of 1 CI job"
# A stop waits for CI jobs, as it does outside of tests.
WAITS_FOR_JOBS = {"BBB_TEST_JOB_WAIT_SPEEDUP": "1"}


def flags(gates: Path) -> list[str]:
    """A drain alone would end each call at once."""
    return [f"--sandbox_folder={gates}", "--drain_timeout=0"]


def gated(gates: Path, then: str = "true") -> list[str]:
    return ["--", "sh", "-ec", f"echo begun; until [ -e {gates}/open ]; do sleep 0.1; done; {then}"]


async def ask_to_stop(node: Node, awaited: str) -> None:
    node.signal(signal.SIGTERM)
    await wait_until(f"{node} waits for calls", lambda: WAITING + awaited in node.log() or not node.is_running, 60)
    assert node.is_running


async def passes(call: RunningCall) -> None:
    ended = await call.end()
    assert ended.code == 0, ended.stderr


async def has_queued(node: Node, count: int) -> bool:
    return bool((await node.cluster_page())["work"].get("queued") == count)


async def test_a_single_node_serves_its_call_and_the_actions_of_that_until_it_ends(cluster: Cluster, work: Path, gates: Path) -> None:
    node = await cluster.add_node(1, *flags(gates))
    bench = f"{show(BINARY, gates / 'buildbuildbuild')} bench $BBB_SERVER --only=execute-noop --runs=1 --count=2 --duration=600"
    checkout = Checkout(work / "checkout", node.url)
    with checkout.started("--output=out", *gated(gates, f"{bench}; head -c 8M /dev/urandom >out")) as call:
        assert await call.line() == "begun\n"
        await ask_to_stop(node, "1 on this machine, 1 of its clients")
        assert (await node.get("/healthz"))[0] == 200
        (gates / "open").touch()
        await passes(call)
    assert (checkout.folder / "out").stat().st_size == 8 << 20
    await node.exited(60)


@pytest.mark.parametrize("is_external", [False, True])
async def test_a_stopping_worker_finishes_its_call_and_takes_no_other(
    cluster: Cluster, policy: Path, work: Path, gates: Path, is_external: bool
) -> None:
    cluster.flags.append(f"--policy={policy}")
    node = await cluster.add_node(0)

    async def add_worker() -> Node:
        if is_external:
            return await cluster.add_external_worker(node.port, 1, "bbb_worker", flags(gates))
        return await cluster.add_node(1, *flags(gates))

    stopping = await add_worker()
    checkout = Checkout(work / "checkout", node.url)
    checkout.environment["BBB_TOKEN"] = "bbb_dev"
    with checkout.started(*gated(gates)) as call:
        assert await call.line() == "begun\n"
        await ask_to_stop(stopping, "1 on this machine")
        with checkout.started("true") as later:
            await wait_until("the later call is queued", lambda: has_queued(node, 1), 60)
            await add_worker()
            await passes(later)
        (gates / "open").touch()
        await passes(call)
    await stopping.exited(60)


@pytest.mark.warns("NODE_IS_LOST", "stopping_at_once")
@pytest.mark.parametrize("kind", ["single node", "leader", "external worker"])
async def test_a_stopping_worker_serves_its_ci_job_and_takes_no_other(
    cluster: Cluster, policy: Path, work: Path, gates: Path, kind: str
) -> None:
    cluster.environment |= WAITS_FOR_JOBS
    cluster.flags.append(f"--policy={policy}")
    stopping: Node
    if kind == "external worker":
        node = await cluster.add_node(0)
        stopping = await cluster.add_external_worker(node.port, 1, "bbb_worker", flags(gates), **WAITS_FOR_JOBS)
    else:
        node = stopping = await cluster.add_node(1, *flags(gates))
    if kind == "leader":
        node = await cluster.add_node(0)
    origin = Checkout(work / "origin", node.url)
    origin.environment |= {"BBB_TOKEN": "bbb_dev", "CI": "true"}
    ours, other = (origin.clone(work / job, job=job) for job in ("ours", "other"))

    async def is_shown() -> bool:
        return "it delays the worker's stop" in (await node.get("/status"))[1].decode()

    await ours.shell("touch generated")
    await ask_to_stop(stopping, ONE_JOB)
    with ours.started(*gated(gates, "test -e generated")) as step:
        assert await step.line() == "begun\n"
        await wait_until("status shows the job", is_shown, 60)
        with other.started("true"):
            await wait_until("the new job is queued", lambda: has_queued(node, 1), 60)
            (gates / "open").touch()
            await passes(step)
            await ours.shell("test -e generated")
            assert await has_queued(node, 1)
    await stopping.stop(60)
    assert "Stopping at once" in stopping.log()


async def test_a_worker_stops_once_the_hold_of_its_ci_job_is_over(cluster: Cluster, work: Path, gates: Path) -> None:
    cluster.environment |= WAITS_FOR_JOBS | SHORT_HOLD
    node = await cluster.add_node(1, *flags(gates))
    checkout = Checkout(work / "checkout", node.url)
    checkout.environment["BBB_JOB"] = "1"
    with checkout.started(*gated(gates)) as call:
        assert await call.line() == "begun\n"
        await ask_to_stop(node, f"1 on this machine, 1 of its clients, {ONE_JOB}")
        (gates / "open").touch()
        await passes(call)
    await node.exited(60)


@pytest.mark.parametrize(("variables", "flag"), [({}, "--preemptible=false"), ({"BBB_JOB": "1"}, "--preemptible")])
async def test_a_stop_waits_for_no_step_of_a_developer_or_on_a_preemptible_worker(
    cluster: Cluster, work: Path, variables: dict[str, str], flag: str
) -> None:
    cluster.environment |= WAITS_FOR_JOBS
    node = await cluster.add_node(1, flag)
    checkout = Checkout(work / "checkout", node.url)
    checkout.environment |= variables
    await checkout.run("true")
    # The runner is held for five minutes.
    await node.stop(60)


@pytest.mark.warns("NODE_IS_LOST", "stopping_at_once")
async def test_a_node_waits_for_the_calls_of_its_clients_and_external_workers(
    cluster: Cluster, policy: Path, work: Path, gates: Path
) -> None:
    node = await cluster.add_node(0, f"--policy={policy}", "--drain_timeout=0")
    await cluster.add_external_worker(node.port, 1, "bbb_worker", flags(gates))
    checkout = Checkout(work / "checkout", node.url)
    checkout.environment["BBB_TOKEN"] = "bbb_dev"
    with checkout.started(*gated(gates)) as call:
        assert await call.line() == "begun\n"
        await ask_to_stop(node, "1 on its external workers, 1 of its clients")
        (gates / "open").touch()
        await passes(call)
    await node.exited(60)


async def test_running_and_queued_calls_outlast_their_leader(cluster: Cluster, work: Path, gates: Path) -> None:
    leader, node, _ = await cluster.add_nodes(0, 0, 1, flags=flags(gates))
    checkout = Checkout(work / "checkout", node.url)
    with ExitStack() as stack:
        running = [stack.enter_context(checkout.started(*gated(gates))) for _ in range(2)]
        assert [await call.line() for call in running] == ["begun\n"] * 2
        queued = stack.enter_context(checkout.started("true"))
        await wait_until("the third call is queued", lambda: has_queued(node, 1), 60)
        await leader.stop(60)
        await cluster.start([leader])
        (gates / "open").touch()
        for call in [*running, queued]:
            await passes(call)


@pytest.mark.warns("NODE_IS_LOST")
async def test_a_call_that_is_lost_with_the_leader_blames_no_missing_worker(cluster: Cluster, work: Path, gates: Path) -> None:
    leader, node, _ = await cluster.add_nodes(0, 0, 1, flags=flags(gates))
    checkout = Checkout(work / "checkout", node.url)
    with ExitStack() as stack:
        running = [stack.enter_context(checkout.started(*gated(gates))) for _ in range(2)]
        assert [await call.line() for call in running] == ["begun\n"] * 2
        queued = stack.enter_context(checkout.started("true"))
        await wait_until("the third call is queued", lambda: has_queued(node, 1), 60)
        leader.kill()
        assert "the call has no result" in (await queued.end()).stderr
        (gates / "open").touch()
        for call in running:
            await passes(call)
    await ended_calls(node, 3)
    assert "worker" not in str(json.loads(await page(node, "/index.json"))["attention"])
    assert "refused_actions" not in await page(node, "/status.json")


@pytest.mark.warns("NODE_IS_LOST")
async def test_a_call_ends_on_the_pages_although_its_node_is_killed(cluster: Cluster, work: Path, gates: Path) -> None:
    leader, node = await cluster.add_nodes(1, 0, flags=flags(gates))
    with Checkout(work / "checkout", node.url).started(*gated(gates, "echo ended; exit 3")) as call:
        assert await call.line() == "begun\n"

        async def is_listed() -> bool:
            return bool(json.loads(await page(leader, "/i.json"))["builds"])

        await wait_until("the other node lists the call", is_listed, 60)
        node.kill()
        await cluster.start([node])
        (gates / "open").touch()
        assert (await call.end()).code == 3
    [listed] = await ended_calls(leader, 1)
    assert (listed["status"], listed["exit_code"]) == ("failed", 3) and listed["duration_ms"] > 0
    assert "ended\n" in await page(leader, f"/i/{listed['id']}/log/target")


async def test_a_call_that_starts_during_the_wait_outlasts_the_restart_of_its_node(cluster: Cluster, work: Path, gates: Path) -> None:
    node, _ = await cluster.add_nodes(0, 1, flags=flags(gates))
    checkout = Checkout(work / "checkout", node.url)
    (gates / "later").mkdir()
    with checkout.started(*gated(gates)) as first:
        assert await first.line() == "begun\n"
        await ask_to_stop(node, "1 of its clients")
        with checkout.started(*gated(gates / "later", "echo ended")) as later:
            assert await later.line() == "begun\n"
            (gates / "open").touch()
            await passes(first)
            await node.exited(60)
            await cluster.start([node])
            (gates / "later/open").touch()
            ended = await later.end()
    assert (ended.code, ended.stdout) == (0, "ended\n"), ended.stderr


@pytest.mark.warns("NODE_IS_LOST", "stopping_at_once")
async def test_systemd_is_told_of_the_wait_and_a_second_signal_ends_it(cluster: Cluster, work: Path, gates: Path) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as systemd:
        systemd.bind(str(gates / "notify"))
        cluster.environment["NOTIFY_SOCKET"] = str(gates / "notify")
        node = await cluster.add_node(1, *flags(gates))
        said: set[str] = set()

        def has_said(*lines: str) -> bool:
            try:
                while True:
                    said.update(systemd.recv(4096).decode().splitlines())
            except BlockingIOError:
                return said.issuperset(lines)

        with Checkout(work / "checkout", node.url).started(*gated(gates)) as call:
            assert await call.line() == "begun\n"
            node.signal(signal.SIGTERM)
            status = f"STATUS={WAITING}1 on this machine, 1 of its clients"
            await wait_until("systemd is told", lambda: has_said(status, "EXTEND_TIMEOUT_USEC=65000000"), 60)
            await node.stop(60)
            assert "Stopping at once" in node.log()


async def test_the_only_node_gives_a_queued_call_back(cluster: Cluster, work: Path, gates: Path) -> None:
    node = await cluster.add_node(1, *flags(gates))
    checkout = Checkout(work / "checkout", node.url)
    with checkout.started(*gated(gates)) as call:
        assert await call.line() == "begun\n"
        await ask_to_stop(node, "1 on this machine")
        with checkout.started("true") as later:
            await wait_until("the later call is queued", lambda: has_queued(node, 1), 60)
            (gates / "open").touch()
            await passes(call)
            await node.exited(60)
            await cluster.start([node])
            ended = await later.end()
    assert ended.code == 0, ended.stderr
