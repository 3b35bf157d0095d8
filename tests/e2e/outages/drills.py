"""What can happen to the cluster during a build, and what users and operators must then see.

Each event begins while all slots run commands, and is a `with` block in which the build ends, unless it waits.
"""

import json
import ssl
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from typing import Literal

from lab.loopback import HOST
from lab.node import Node
from lab.reference.deployment import NAME, PORT, SLOTS, Deployment
from lab.reference.servers import until

from .builds import Build
from .faults import crowded, dropped, frozen

# The empty blob, which a node serves without its bucket.
BLOB = "/cas/e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855"
# Under half of what the small machine offers, and more than other programs leave of it.
LARGE_STEP = "dd if=/dev/zero of=/dev/null bs=300M count=1 status=none; sleep 3"
EVENTS_RETRY_S = 8


@dataclass(frozen=True)
class Drill:
    event: Callable[[Deployment, Build], AbstractContextManager[None]]
    build: Literal["passes", "repeats commands", "waits"]
    # A regular expression for the output of a failing `status --check`. Without one, the check passes.
    status: str = ""
    # The alerts that fire if the event lasts. If the build waits, the drill lasts until they have.
    alerts: tuple[str, ...] = ()
    flags: tuple[str, ...] = ()
    balancers: tuple[str, ...] = ("haproxy", "nginx", "dns")
    step: str = "sleep 1"

    def name(self, balancer: str) -> str:
        return "-".join([balancer, self.event.__name__, *(flag.strip("-").replace("=", "_") for flag in self.flags)])


def wait_until_aside(site: Deployment, node: Node) -> None:
    print(f"503 after {until('the node steps aside', lambda: site.health(node) == 503):.0f} s")


def late_call_reaches_a_node(site: Deployment) -> bool:
    """Calls the balancer after the pause that Bazel makes before it sends build events again."""
    time.sleep(EVENTS_RETRY_S)
    curl = ["curl", "--silent", "--include", "--cacert", site.admin["BBB_TLS_CERTIFICATE"], "--data", ""]
    call = ["--header", "content-type: application/grpc", f"https://{NAME}:{PORT}/grpc.health.v1.Health/Check"]
    return subprocess.run([*curl, *call], capture_output=True).stdout.startswith(b"HTTP/2 200")


@contextmanager
def ordinary_day(site: Deployment, build: Build) -> Iterator[None]:
    disks = [node.folder / "cache" for node in [*site.nodes, site.external]]
    subprocess.run(["find", *disks, "-type", "f", "-exec", "cat", "{}", "+"], stdout=subprocess.DEVNULL)
    site.init("--renew")
    renewed = (site.folder / "server.pem").read_text()
    until("the certificate is renewed", lambda: all(ssl.get_server_certificate((HOST, node.port)) in renewed for node in site.nodes))
    added = site.add_node(SLOTS)
    site.update_targets()
    for node in [*site.fronts, *site.workers]:
        if node.slots:
            build.gate.touch()
        site.stop(node)
        site.start(node)
        site.wait_until_whole()
    site.stop(added)
    site.update_targets()
    yield
    interrupted = Build(f"{site.name}-interrupted")
    with interrupted.running(site.bazel_flags()):
        interrupted.wait_at_gate()
        interrupted.interrupt()
    interrupted.gate.touch()
    assert not site.prometheus.values("instance", "max_over_time(bbb_retries_total[1h]) > 0")


@contextmanager
def bucket_refuses_a_front(site: Deployment, _: Build) -> Iterator[None]:
    leader, sick = site.fronts
    token = site.new_token("ci/leaked")
    assert site.get(sick, BLOB, token)[0] == 200
    with site.refused([sick]):
        assert "not confirmed" not in site.command("token", "revoke", "ci/leaked", f"--server=grpcs://{HOST}:{leader.port}")
        assert [site.get(node, BLOB, token)[0] for node in site.fronts] == [401, 401]
        wait_until_aside(site, sick)
        until("the node refuses clients", lambda: site.get(sick, BLOB, token)[0] == 503)
        yield
        assert site.get(sick, "/", token)[0] == 503
        if site.variant.balancer == "nginx":
            assert any(late_call_reaches_a_node(site) for _ in range(2)), "each retry of build events would go to the unfit node"
    until("the node returns", lambda: site.health(sick) == 200)
    assert site.get(sick, BLOB, token)[0] == 401


@contextmanager
def bucket_refuses_a_worker_briefly(site: Deployment, _: Build) -> Iterator[None]:
    sick = site.workers[0]
    with site.refused([sick]):
        wait_until_aside(site, sick)
    until("autoscalers miss it", lambda: sick.name not in json.loads(site.get(site.fronts[0], "/api/v1/scale")[1])["workers"])
    site.wait_until_whole()
    yield


@contextmanager
def only_a_worker_has_the_key(site: Deployment, _: Build) -> Iterator[None]:
    with site.refused([*site.fronts, site.workers[0]]):
        yield
        assert not any('finding="unfit"' in node.log() for node in site.fronts)


@contextmanager
def bucket_refuses_writes(site: Deployment, _: Build) -> Iterator[None]:
    with site.refused(site.nodes, "PUT"):
        yield


@contextmanager
def disk_of_the_leader_hangs(site: Deployment, _: Build) -> Iterator[None]:
    with frozen(site.fronts[0].folder / "cache"):
        yield
    site.wait_until_whole()
    assert site.work()["scheduler"] == site.fronts[1].name


@contextmanager
def disks_of_workers_hang(site: Deployment, _: Build) -> Iterator[None]:
    with frozen(site.workers[0].folder / "cache"), frozen(site.external.folder / "cache"):
        yield


@contextmanager
def link_to_the_leader_is_cut(site: Deployment, _: Build) -> Iterator[None]:
    links = [site.fronts, site.fronts[::-1]]
    with dropped(*(f"meta skgid {site.buckets[source].port} tcp dport {target.port}" for source, target in links)):
        yield


@contextmanager
def all_restart_and_workers_later(site: Deployment, _: Build) -> Iterator[None]:
    workers = [*site.workers, site.external]
    for node in [*workers, *site.fronts]:
        node.kill()
    began = time.monotonic()
    for node in site.fronts:
        site.start(node)
    time.sleep(max(0, began + 20 - time.monotonic()))
    for node in workers:
        site.start(node)
    yield


@contextmanager
def scale_in_with_pending_writes(site: Deployment, build: Build) -> Iterator[None]:
    with site.refused(site.nodes, "PUT"):
        build.finish()
        for node in site.workers:
            site.stop(node)
        site.update_targets()
        yield
    until("all is uploaded", lambda: site.metric("buildbuildbuild_write_back_pending ") == 0)


@contextmanager
def other_programs_crowd_a_worker(site: Deployment, _: Build) -> Iterator[None]:
    with crowded():
        yield
    Build(f"{site.name}-afterwards", step=LARGE_STEP).run(site.bazel_flags())


@contextmanager
def bucket_hangs_for_the_only_address(site: Deployment, _: Build) -> Iterator[None]:
    (first,) = site.fronts
    with dropped(f"tcp dport {site.buckets[first].port}"):
        yield
        assert site.health(first) == 200 and 'finding="unfit"' not in first.log()


DRILLS = [
    Drill(ordinary_day, "passes"),
    Drill(bucket_refuses_a_worker_briefly, "passes"),
    Drill(bucket_refuses_a_front, "passes", "away from node-2.*\n.*t lost the bucket", ("BbbFinding",)),
    Drill(only_a_worker_has_the_key, "waits", "CRITICAL: The bucket fails", ("BbbBucketFailing",)),
    Drill(bucket_refuses_writes, "passes", "takes no writes", ("BbbBucketFailing",), balancers=("haproxy",)),
    Drill(bucket_refuses_writes, "waits", "takes no writes", ("BbbBucketFailing",), flags=("--write_back=false",)),
    Drill(disk_of_the_leader_hangs, "repeats commands", "disk hangs on node-1", ("BbbFinding", "BbbCriticalFinding")),
    Drill(disks_of_workers_hang, "repeats commands", "node-3: .*not returned", ("BbbFinding", "BbbCriticalFinding", "BbbWorkerFinding")),
    Drill(link_to_the_leader_is_cut, "repeats commands", "node-2", ("BbbFinding",)),
    Drill(all_restart_and_workers_later, "repeats commands"),
    Drill(scale_in_with_pending_writes, "passes", "takes no writes", ("BbbBucketFailing",)),
    Drill(
        other_programs_crowd_a_worker,
        "passes",
        "(?s)node-3.*ran out of memory",
        ("BbbWorkerFinding",),
        balancers=("haproxy",),
        step=LARGE_STEP,
    ),
    Drill(bucket_hangs_for_the_only_address, "waits", "The bucket fails for node-1", ("BbbBucketFailing",), balancers=("none",)),
]
