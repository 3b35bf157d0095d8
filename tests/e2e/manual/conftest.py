"""Fixtures, and the check that a test runs the blocks that it claims."""

import os
import shlex
import subprocess
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest

from lab.buckets import KEYS
from lab.loopback import CHECKOUT
from lab.machine import add_bazel, add_programs, own_hosts
from lab.manual import Block
from lab.reference.deployment import NAME, Deployment, Variant
from lab.settings import BINARY, TRIAL
from lab.tasks import wait_for

from .machine import Machine

# What the tests of the release tier need besides.
RELEASE_TOOLS = ("moto", "aws", "other_clients", "cmake", "proxies", "prometheus", "helm", "kube-api", "npm", "jq", "archivers")


@pytest.fixture(scope="session", autouse=True)
def printed_names(work: Path) -> None:
    """The printed hosts are this machine, and the printed programs are on its PATH."""
    # A private address, for nodes without --listen.
    subprocess.run(["ip", "address", "add", "10.0.0.1/24", "broadcast", "+", "dev", "lo"], check=True)
    own_hosts(work, NAME, more_lines="10.0.0.1 host node1 node2")
    stand_ins = Path(__file__).with_name("stand-ins").iterdir()
    programs = add_programs(work, TRIAL / "bbb", CHECKOUT / "packaging/aws/bbb-autoscale", Path("/usr/bin/python3"), *stand_ins)
    (programs / "buildbuildbuild").symlink_to(BINARY)
    add_bazel(work)


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[Machine]:
    with Machine(tmp_path) as machine:
        yield machine


@pytest.fixture
def tls(machine: Machine) -> str:
    """A certificate for HOST, which the machine trusts. Returns a node's flags for it."""
    machine.run(
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=host -addext basicConstraints=CA:FALSE"
        " -addext subjectAltName=DNS:host -keyout server.key -out server.pem"
    )
    machine.environment |= dict.fromkeys(("SSL_CERT_FILE", "CURL_CA_BUNDLE"), str(machine.folder / "server.pem"))
    return "--tls_cert=server.pem --tls_key=server.key"


@pytest.fixture
def s3(machine: Machine) -> str:
    """MinIO in place of Amazon, with the bucket `builds`. Returns a curl command that signs its request."""
    machine.environment |= KEYS
    machine.environment["AWS_ENDPOINT_URL"] = "http://127.0.0.1:9000"
    server = shlex.join(["env", f"BBB_CLIENTS={os.environ['BBB_CLIENTS']}", f"{CHECKOUT}/scripts/s3-server"])
    machine.spawn(f"mkdir ~/s3 && {server} minio ~/s3 9000")
    wait_for("MinIO answers", (machine.home / "s3/ready").exists)
    curl = 'curl -sS --fail-with-body --aws-sigv4 aws:amz:us-east-1:s3 --user "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY"'
    machine.run(f"{curl} -X PUT $AWS_ENDPOINT_URL/builds")
    return curl


@pytest.fixture
def site(request: pytest.FixtureRequest, machine: Machine, s3: str) -> Deployment:
    """The reference cluster. The reader has sourced its admin.env, and Bazel has the developers' lines."""
    flags = [flag for mark in request.node.iter_markers("node_flags") for flag in mark.args]
    site = Deployment(machine.home / "nodes/cluster", machine, 9000, Variant(flags=flags))
    machine.environment |= site.admin
    machine.append(".bazelrc", (site.folder / "bazelrc").read_text())
    return site


def pytest_itemcollected(item: pytest.Item) -> None:
    if item.get_closest_marker("release"):
        item.add_marker(pytest.mark.tools(*RELEASE_TOOLS))


@pytest.hookimpl(wrapper=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> Generator[None, object, object]:
    result = yield
    if not pyfuncitem.path.match("test_validation.py"):
        blocks = [argument for argument in pyfuncitem.funcargs.values() if isinstance(argument, Block)]
        assert [str(block) for block in blocks if not block.was_taken()] == [], "the test claims blocks that it does not run"
    return result
