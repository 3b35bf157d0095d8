"""Pulls with both image stores of Docker, on a member and on an external worker. BBB_WORKER_BINARY gives the latter another release."""

# mypy: allow-untyped-decorators

import asyncio
import json
import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import cache
from pathlib import Path

import pytest

from lab import loopback
from lab.actions import Action
from lab.machine import make_certificate, own_hosts
from lab.node import ExternalWorker, Node
from lab.outcome import Outcome, execute
from lab.processes import bind
from lab.settings import BINARY, CLIENTS, RUNS

from . import registry

WORK = RUNS / "pulls"
DB = "registry.test/db"
INDEX = registry.push_attested("17")
POLICY = 'rule = [{token = "worker", rights = ["work"]}, {token = "client", rights = ["execute", "containers"]}]'
ADMIN = "admin-of-this-suite"

Run = Callable[[str], Outcome]


@cache
def token(node: Node, name: str) -> str:
    body: bytes = asyncio.run(loopback.request(node.port, f"/access/tokens?name={name}&expires_in=30d", "PUT", token=ADMIN))
    return body.decode().strip()


@pytest.fixture(scope="module")
def node() -> Iterator[Node]:
    # Docker uses no proxy for an address on loopback, so the registry needs a name.
    own_hosts(WORK, "registry.test")
    make_certificate(WORK, "DNS:registry.test")
    # The actions' image links to this folder, which spares the workers the unpacking.
    bind(Path(os.environ.get("BBB_DOCKER_ROOT", CLIENTS / "docker-image"), "usr"), "/opt")
    registry.start(WORK / "certificate.pem", WORK / "key.pem")
    (WORK / "policy.toml").write_text(POLICY)
    docker = ["--sandbox_containers", "--image_folder=/opt"]
    flags = ["--allowed_images=registry.test", f"--policy={WORK}/policy.toml", f"--required_header=x-build-key={ADMIN}"]
    node = Node(BINARY, WORK / "member", 1, [*docker, *flags, "--pool=member"], f"export SSL_CERT_FILE='{WORK}/certificate.pem'")
    with ExitStack() as stops:
        stops.callback(asyncio.run, node.stop())
        asyncio.run(node.start([]))
        binary = Path(os.environ.get("BBB_WORKER_BINARY", BINARY))
        worker = ExternalWorker(binary, WORK / "external", 1, token(node, "worker"), [*docker, "--pool=external"])
        stops.callback(asyncio.run, worker.stop())
        asyncio.run(worker.attach(node.port))
        yield node


@pytest.fixture(params=["member-classic", "member-containerd", "external-classic", "external-containerd"])
def run(node: Node, request: pytest.FixtureRequest) -> Run:
    """Runs a script beside a daemon. The script must pass."""
    pool, store = request.param.split("-")
    settings = {"features": {"containerd-snapshotter": store == "containerd"}, "bridge": "none", "iptables": False, "ip6tables": False}
    links = {"usr": "/opt", "var/run": "/run", **{name: f"usr/{name}" for name in ("bin", "sbin", "lib", "lib64")}}
    engine = registry.push_image(registry.push_layer({**links, "run/.keep": b"", "etc/docker/daemon.json": json.dumps(settings).encode()}))
    properties = {"container-image": f"docker://{DB}@{engine['digest']}", "init-dockerd": "true", "Pool": pool}
    inputs = {"crawl.py": Path(__file__).with_name("crawl.py").read_bytes()}

    def run_script(script: str) -> Outcome:
        outcome = execute(node.port, Action(script, inputs, platform=properties, timeout_s=300), token(node, "client"))
        assert outcome.exit_code == 0, outcome.stderr + outcome.message
        return outcome

    return run_script


def test_all_that_an_index_lists_can_be_read(run: Run) -> None:
    outcome = run(f"python3 crawl.py {INDEX}")
    assert "in-toto" in outcome.stdout
    assert outcome.is_cached
    assert "by the tag" not in outcome.message


def test_a_pulled_tag_is_reported_with_its_digest(run: Run) -> None:
    outcome = run(f"docker cp $(docker create {DB}:17 none):file . && cat file")
    assert (outcome.stdout, outcome.is_cached) == ("own", True)
    assert f"{DB}@{INDEX} by the tag 17; a result stays cached when the tag moves" in outcome.message


def test_buildkit_pulls_a_base_image(run: Run) -> None:
    outcome = run(f"echo FROM {DB}:17 | docker --config=$PWD buildx build --output=out - && cat out/file")
    assert (outcome.stdout, outcome.is_cached) == ("own", True)


def test_another_platform_can_be_pulled(run: Run) -> None:
    outcome = run(f"docker cp $(docker create --platform=linux/s390x {DB}:17 none):file . && cat file")
    assert (outcome.stdout, outcome.is_cached) == ("foreign", True)


def test_an_absent_image_is_an_answer(run: Run) -> None:
    outcome = run(f"! docker pull {DB}:absent && ! docker pull {DB}@sha256:{'0' * 64}")
    assert "does not have the tag absent" in outcome.message
    assert outcome.is_cached
    assert ["not found" in line for line in outcome.stderr.splitlines()] == [True, True]


@pytest.mark.parametrize(("image", "cause"), [(f"{DB}:401", "Unauthorized"), (f"{DB}:429", "Too Many"), ("a.test/db", "allowed_images")])
def test_a_refusal_or_outage_is_not_cached(run: Run, image: str, cause: str) -> None:
    outcome = run(f"! docker pull {image}")
    assert cause in outcome.message
    assert not outcome.is_cached


def test_the_named_remedy_lets_a_compose_build_be_cached(run: Run) -> None:
    def create(**more: str) -> Outcome:
        service = {"image": f"{DB}:401", "build": ".", "command": "none", "network_mode": "none", **more}
        files = f"echo FROM {DB}:17 >Dockerfile && echo '{json.dumps({'services': {'app': service}})}' >compose.yaml"
        return run(f"{files} && DOCKER_CONFIG=/tmp/docker docker compose --project-name=test create")

    refused = create()
    assert "pull_policy: build" in refused.message
    assert not refused.is_cached
    assert create(pull_policy="build").is_cached


def test_an_abandoned_pull_is_not_cached(run: Run) -> None:
    outcome = run(f"! timeout 10 docker pull {DB}:hung")
    assert "Docker did not get an image" in outcome.message
    assert not outcome.is_cached


def test_a_login_is_refused(run: Run) -> None:
    outcome = run("! echo wrong | docker --config=. login --username=me --password-stdin registry.test")
    assert "Docker cannot log in to registry.test" in outcome.message
    assert not outcome.is_cached


def test_stored_credentials_do_not_hinder_a_pull(run: Run) -> None:
    configs = [json.dumps({"auths": {"registry.test": {kind: "bWU6d3Jvbmc="}}}) for kind in ("auth", "identitytoken", "registrytoken")]
    assert run(" && ".join(f"echo '{config}' >config.json && docker --config=. pull {DB}:17" for config in configs)).is_cached
