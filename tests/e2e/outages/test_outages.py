"""A fault lasts until the builds that should survive it have ended, so no test depends on the machine's speed."""

# mypy: allow-untyped-decorators

import os
import re
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path

import pytest

from lab.buckets import S3Server
from lab.loopback import free_port
from lab.machine import add_bazel, own_hosts
from lab.reference.deployment import DNS_HOSTS, NAME, Deployment, Variant
from lab.reference.servers import until
from lab.settings import IS_LONG

from .builds import CHAINS, LEVELS, RAN_AGAIN, Build
from .drills import DRILLS, Drill, link_to_the_leader_is_cut, other_programs_crowd_a_worker
from .faults import dropped, own_disk, small_machine

OUTAGE_S = 600 if IS_LONG else 70


@pytest.fixture(scope="module", autouse=True)
def machine(work: Path, gates: Path, minio: S3Server) -> None:
    own_hosts(work, NAME, more_lines=DNS_HOSTS)
    add_bazel(work)
    os.environ.update(GATES=str(gates), S3_PORT=str(minio.port))


@pytest.fixture
def cleanup() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def deploy(name: str, cleanup: ExitStack, variant: Variant) -> Deployment:
    variant = replace(variant, sandbox_flags=[f"--sandbox_folder={os.environ['GATES']}"], disk=own_disk)
    return Deployment(Path(os.environ["BBB_WORK"], "nodes", name), cleanup, int(os.environ["S3_PORT"]), variant)


@pytest.fixture
def site(balancer: str, drill: Drill, cleanup: ExitStack, monkeypatch: pytest.MonkeyPatch) -> Deployment:
    if has_groups := drill.event is link_to_the_leader_is_cut:
        # The sandbox does not start as root with another group.
        monkeypatch.setenv("BBB_SANDBOX", "none")
    prelude = cleanup.enter_context(small_machine()) if drill.event is other_programs_crowd_a_worker else "true"
    variant = Variant(balancer, drill.flags, has_groups=has_groups, worker_prelude=prelude)
    return deploy(drill.name(balancer), cleanup, variant)


def check_nothing_is_lost(site: Deployment, acknowledged_levels: dict[Build, int]) -> None:
    for node in [site.external, *reversed(site.nodes)]:
        site.stop(node)
    # If a refusal ends between the writes of a result and of its outputs, the client gets the result, and the node warns.
    uncached = sum(node.log().count("Failed to cache the result") for node in site.buckets)
    new = site.add_node(slots=0)
    for build, levels in acknowledged_levels.items():
        build.run(site.bazel_flags(new.port, "cache"), levels)
        assert CHAINS * levels - min(uncached, CHAINS) <= build.hits() <= CHAINS * levels, build.log()
    site.command("bucket", "check", f"--config={site.folder}/this-machine.env")


@pytest.mark.parametrize(
    ("balancer", "drill"),
    [pytest.param(balancer, drill, id=drill.name(balancer)) for drill in DRILLS for balancer in drill.balancers],
)
def test_drill(site: Deployment, drill: Drill) -> None:
    build = Build(site.name, step=drill.step)
    with build.running(site.bazel_flags()):
        build.wait_at_gate()
        with drill.event(site, build):
            build.gate.touch()
            if passes := drill.build != "waits":
                print(f"the build ended after {build.finish():.0f} s")
                assert drill.build == "repeats commands" or RAN_AGAIN not in build.log()
            until(f"status says '{drill.status}'", lambda: re.search(drill.status or r"\A\Z", site.complaint()))
            alerts = site.prometheus.active if passes else site.prometheus.fired
            until(f"the alerts include {drill.alerts}", lambda: alerts() >= set(drill.alerts))
            print(f"pending or firing: {sorted(site.prometheus.active())}")
            assert passes or build.is_running(), build.log()
        if drill.build == "waits":
            build.finish()
    site.wait_until_whole()
    assert site.prometheus.fired() <= set(drill.alerts)
    check_nothing_is_lost(site, {build: LEVELS})


def test_the_bucket_is_down_for_all(cleanup: ExitStack) -> None:
    site = deploy("down-for-all", cleanup, Variant())
    site.servers.balancer("tcp", tcp := free_port(), [node.port for node in site.fronts])
    remote, early, late = Build("remote"), Build("early", server="second"), Build("late", server="second")
    uploads = 'bbb_rpc_seconds_count.*"UpdateActionResult"'
    with ExitStack() as stack:
        stack.enter_context(remote.running(site.bazel_flags()))
        until("the remote build has begun", remote.is_at_gate)
        # Uploads fail at once only on a node that has got a result from the build, so this one stays on one node.
        stack.enter_context(early.running(site.bazel_flags(tcp, "cache")))
        until("the other has uploaded", lambda: early.is_at_gate() and site.metric(uploads) >= CHAINS)
        with dropped(*(f"tcp dport {bucket.port}" for bucket in site.buckets.values())):
            began = time.monotonic()
            remote.gate.touch()
            print(f"the running cache-only build ended after {early.finish():.0f} s")
            print(f"a build without a cache took {late.run([]):.0f} s")
            stack.enter_context(late.running(site.bazel_flags(use="cache")))
            with suppress(TimeoutError):  # Judged last, so that the other checks still run.
                print(f"a new cache-only build took {until('it ends', lambda: not late.is_running()):.0f} s")
            late_has_waited = late.is_running()
            time.sleep(max(0, began + OUTAGE_S - time.monotonic()))
            assert remote.is_running(), remote.log()
        print(f"after an outage of {time.monotonic() - began:.0f} s, the remote build took {remote.finish():.0f} s more")
        late.finish()
    assert not any('finding="unfit"' in node.log() for node in site.nodes)
    check_nothing_is_lost(site, {remote: LEVELS, early: 1})
    assert not late_has_waited, "the new cache-only build did not end during the outage"
