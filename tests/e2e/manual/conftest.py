"""Fixtures, the check that a test runs the blocks that it claims, and the summary."""

import os
import shlex
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest
from lab.loopback import CHECKOUT
from lab.manual import Block, all_blocks
from lab.reference.deployment import Deployment, Variant
from lab.tasks import wait_for

from .machine import Machine

passed_blocks: set[Block] = set()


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
    machine.environment |= {name: os.environ[name] for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")}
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
    site = Deployment(machine.home / "faulty/cluster", machine, 9000, Variant(flags=flags))
    machine.environment |= site.admin
    machine.append(".bazelrc", (site.folder / "bazelrc").read_text())
    return site


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "node_flags: what a page adds to the nodes of the reference cluster")
    config.addinivalue_line("markers", "slow: runs only in the release tier")


@pytest.hookimpl(wrapper=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> Generator[None, object, object]:
    result = yield
    if not pyfuncitem.path.match("test_validation.py"):
        blocks = [argument for argument in pyfuncitem.funcargs.values() if isinstance(argument, Block)]
        assert [str(block) for block in blocks if not block.was_taken()] == [], "the test claims blocks that it does not run"
        passed_blocks.update(blocks)
    return result


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    blocks = all_blocks()
    for block in blocks:
        if block.not_run:
            terminalreporter.line(f"not run: {block}: {block.not_run}")
    left = [block for block in blocks if not block.is_marked and block not in passed_blocks]
    terminalreporter.line(
        f"Of {len(blocks)} blocks, {len(passed_blocks)} ran, {sum(bool(block.run_by) for block in blocks)} are marked 'run by',"
        f" {sum(bool(block.not_run) for block in blocks)} are marked 'not run', and {len(left)} are in deselected or failed tests."
    )
