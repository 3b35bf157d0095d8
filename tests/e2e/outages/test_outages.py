"""A fault lasts until the builds that should survive it have ended, so no test depends on the machine's speed."""

# mypy: allow-untyped-decorators

import asyncio
import os
import re
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from threading import Event

import pytest
from builds import CHAINS, LEVELS, Build
from deployment import SLOTS, Deployment, ask, busy_slots, command, get, health, metric, new_token, until, work
from faults import dropped, frozen
from lab.node import Node

IS_LONG = os.environ.get("BBB_LONG") == "yes"
OUTAGE_S = 600 if IS_LONG else 70
MODES = ["http", "tcp"]
# The empty blob, which a node serves without its bucket.
BLOB = "/cas/e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855"


@pytest.fixture
def site(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Deployment]:
    words = re.findall("[a-z]+", request.node.name)[1:]
    if has_groups := "link" in words:
        # The sandbox does not start as root with another group.
        monkeypatch.setenv("BBB_SANDBOX", "none")
    with ExitStack() as cleanup:
        yield Deployment("-".join(words), cleanup, has_groups)


@contextmanager
def watching(node: Node, path: str, token: str = "") -> Iterator[list[int]]:
    """Asks for the path again and again, and lists each change of the HTTP status."""
    statuses: list[int] = []
    ended = Event()

    def watch() -> None:
        while not ended.wait(0.1):
            with suppress(ConnectionResetError):  # A node that steps aside closes its connections.
                if [status := get(node, path, token)[0]] != statuses[-1:]:
                    statuses.append(status)

    with ThreadPoolExecutor() as threads:
        watcher = threads.submit(watch)
        try:
            yield statuses
        finally:
            ended.set()
        watcher.result()


def build_during(fault: AbstractContextManager[None], site: Deployment, sick: Node, mode: str, cause: str) -> Build:
    """The fault begins while the sick node has the build's calls, its events and some of its actions."""
    others = [node for node in site.nodes if node is not sick]
    flags = site.bazel_flags(site.add_balancer(mode, preferred=sick))
    build = Build(site.name)
    with build.running(flags), watching(others[0], "/healthz") as first, watching(others[1], "/healthz") as second:
        until("the node runs actions", lambda: build.is_at_gate() and busy_slots(sick).get(sick.name))
        assert metric(sick, "bbb_bes_streams") == 1
        with fault:
            build.gate.touch()
            aside_s = until("the node answers 503", lambda: health(sick) == 503)
            print(f"503 after {aside_s:.0f} s")
            print(f"the build ended after {aside_s + build.finish():.0f} s")
            until("status names the node and the cause", lambda: re.search(f"Node {sick.name}: .*{cause}", ask(site.nodes[1], "status")))
            # A node that cannot reach it reports only that.
            until("all others name it", lambda: all(f"Node {sick.name}" in ask(node, "status") for node in others))
            assert health(sick) == 503
        print(f"200 again {until('the node returns', lambda: health(sick) == 200):.0f} s after the repair")
    assert first == second == [200]
    check_works_again(site, sick, site.bazel_flags(sick.port))
    return build


def check_works_again(site: Deployment, worker: Node, flags: list[str]) -> None:
    build = Build(f"{site.name}-later")
    until("the worker is back", lambda: worker.name in busy_slots(site.nodes[1]))
    with build.running(flags, levels=2):
        until("it runs actions again", lambda: build.is_at_gate() and busy_slots(site.nodes[1]).get(worker.name))
        build.finish()


def check_nothing_is_lost(site: Deployment, acknowledged_levels: dict[Build, int]) -> None:
    for node in reversed(site.nodes):
        asyncio.run(node.stop())
    new = site.add_node()
    for build, levels in acknowledged_levels.items():
        build.run(site.bazel_flags(new.port, "cache"), levels)
        assert build.hits() == CHAINS * levels, build.log()
    command("bucket", "check", *site.bucket_flags(site.bucket_ports[new]))


@pytest.mark.parametrize("mode", MODES if IS_LONG else ["http"])
def test_the_disk_of_the_leader_hangs(site: Deployment, mode: str) -> None:
    leader = site.nodes[0]
    build = build_during(frozen(leader.folder / "cache"), site, leader, mode, "has not returned")
    assert work(leader)["scheduler"] != leader.name
    check_nothing_is_lost(site, {build: LEVELS})


@pytest.mark.parametrize("mode", MODES if IS_LONG else ["tcp"])
def test_the_bucket_refuses_one_node(site: Deployment, mode: str) -> None:
    leader, _, sick = site.nodes
    token = new_token(leader, "ci/leaked")
    served: list[str] = []

    @contextmanager
    def fault() -> Iterator[None]:
        with site.refused(sick):
            assert f"not confirmed by {sick.name};" in ask(leader, "token", "revoke", "ci/leaked")
            assert [get(node, BLOB, token)[0] for node in site.nodes[:2]] == [401, 401]
            yield
            served.extend(path for path in (BLOB, "/") if get(sick, path, token)[0] == 200)

    until("all nodes accept the token", lambda: all(get(node, BLOB, token)[0] == 200 for node in site.nodes))
    with watching(sick, BLOB, token) as statuses:
        build = build_during(fault(), site, sick, mode, "bucket")
    assert statuses == [200, 503, 401]
    check_nothing_is_lost(site, {build: LEVELS})
    assert not served, "the unfit node accepted the revoked token"


@pytest.mark.parametrize("mode", MODES if IS_LONG else ["tcp"])
def test_one_link_to_the_leader_is_cut(site: Deployment, mode: str) -> None:
    leader, _, sick = site.nodes
    links = [f"meta skgid {site.bucket_ports[source]} tcp dport {target.port}" for source, target in [(sick, leader), (leader, sick)]]
    build = build_during(dropped(*links), site, sick, mode, "no connection to the scheduler")
    assert work(sick)["scheduler"] == leader.name
    check_nothing_is_lost(site, {build: LEVELS})


def test_the_disk_of_an_external_worker_hangs(site: Deployment) -> None:
    port = site.add_balancer("http")
    worker = site.add_external_worker(port, 3 * SLOTS)
    build = Build(site.name)
    with build.running(site.bazel_flags(port)):
        until("the worker runs actions", lambda: build.is_at_gate() and busy_slots(site.nodes[0]).get(worker.name))
        with frozen(worker.folder / "cache"):
            print(f"the build ended after {build.finish():.0f} s")
            until("the worker has left", lambda: worker.name not in busy_slots(site.nodes[0]))
    print(f"back {until('the worker returns', lambda: worker.name in busy_slots(site.nodes[0])):.0f} s after the repair")
    check_works_again(site, worker, site.bazel_flags(port))
    asyncio.run(worker.stop())
    check_nothing_is_lost(site, {build: LEVELS})


def test_the_bucket_is_down_for_all(site: Deployment) -> None:
    http, tcp = map(site.add_balancer, MODES)
    remote, early, late = Build("remote"), Build("early", server="second"), Build("late", server="second")
    uploads = 'bbb_rpc_seconds_count.*"UpdateActionResult"'
    with ExitStack() as stack:
        healths = [stack.enter_context(watching(node, "/healthz")) for node in site.nodes]
        stack.enter_context(remote.running(site.bazel_flags(http)))
        until("the remote build has begun", remote.is_at_gate)
        # Uploads fail at once only on a node that has got a result from the build, so this one stays on one node.
        stack.enter_context(early.running(site.bazel_flags(tcp, "cache")))
        until("the other has uploaded", lambda: early.is_at_gate() and sum(metric(node, uploads) for node in site.nodes) >= CHAINS)
        with dropped(*(f"tcp dport {port}" for port in site.bucket_ports.values())):
            began = time.monotonic()
            remote.gate.touch()
            print(f"the running cache-only build ended after {early.finish():.0f} s")
            print(f"a build without a cache took {late.run([]):.0f} s")
            stack.enter_context(late.running(site.bazel_flags(http, "cache")))
            with suppress(TimeoutError):  # Judged last, so that the other checks still run.
                print(f"a new cache-only build took {until('it ends', lambda: not late.is_running()):.0f} s")
            late_has_waited = late.is_running()
            time.sleep(max(0, began + OUTAGE_S - time.monotonic()))
            assert remote.is_running(), remote.log()
        print(f"after an outage of {time.monotonic() - began:.0f} s, the remote build took {remote.finish():.0f} s more")
        late.finish()
    assert healths == [[200]] * 3
    check_nothing_is_lost(site, {remote: LEVELS, early: 1})
    assert not late_has_waited, "the new cache-only build did not end during the outage"
