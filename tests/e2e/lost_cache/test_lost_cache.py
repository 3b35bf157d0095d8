"""A build that uses only the cache passes without it. Any other build passes with --config=no-cluster."""

# mypy: allow-untyped-decorators

import os
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, closing, contextmanager
from pathlib import Path

import pytest

from lab.bazel import TIMEOUT_S, Bazel
from lab.machine import make_certificate
from lab.settings import RUNS

BINARY = os.environ["BBB_BINARY"]
WORK = RUNS / "lost_cache"
CERTIFICATE = WORK / "certificate.pem"
TOKEN = "token-of-this-suite"
# Twice as long as Bazel retries its build events by default.
OUTAGE_S = 20
# The third action runs a command of the test. The last one needs the output of the first.
BUILD = """
genrule(name = "first", outs = ["1"], cmd = "echo cached >$@")
genrule(name = "hit", srcs = ["1"], outs = ["2"], cmd = "echo also cached >$@")
genrule(name = "fault", srcs = ["2"], outs = ["3"], cmd = "$(fault); echo '$(fault)' >$@")
genrule(name = "last", srcs = ["1", "3"], outs = ["4"], cmd = "cat $(SRCS) >$@")
"""


@pytest.fixture(scope="module", autouse=True)
def certificate() -> None:
    make_certificate(WORK, "IP:127.0.0.1")


@pytest.fixture(scope="module", params=[7, 9])
def bazel(request: pytest.FixtureRequest) -> Iterator[Bazel]:
    folder = WORK / f"project-{request.param}"
    folder.mkdir()
    (folder / "MODULE.bazel").touch()
    (folder / "BUILD").write_text(BUILD)
    with closing(Bazel(request.param, folder)) as bazel:
        yield bazel


def node_of_init(folder: Path, slots: int) -> AbstractContextManager[subprocess.Popen[bytes]]:
    flags = ["--listen=127.0.0.1", "--bind_host=127.0.0.1", "--advertise_host=127.0.0.1", "--autojoin_udp=false"]
    flags += [f"--tls_cert={CERTIFICATE}", f"--tls_key={WORK}/key.pem", f"--required_header=x-build-key={TOKEN}"]
    flags += [f"--cache_dir={folder}/cache", "--cache_size=1GiB", f"--worker_slots={slots}"]
    subprocess.run([BINARY, "init", f"--dir={folder}", *flags], cwd=folder, check=True)
    return running_node(folder)


@contextmanager
def running_node(folder: Path) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen([BINARY, f"--config={folder}/this-machine.env"]) as node:
        try:
            patience = ["--retry", "120", "--retry-delay", "1", "--retry-connrefused"]
            subprocess.run(["curl", "-sf", *patience, "--cacert", CERTIFICATE, "https://127.0.0.1:1234/healthz"], check=True)
            yield node
        finally:
            node.kill()


def configure(bazel: Bazel, lines: str) -> None:
    (bazel.workspace / ".bazelrc").write_text(f"{lines}build '--tls_certificate={CERTIFICATE}' --spawn_strategy=remote,local\n")


def build(bazel: Bazel, *flags: str, fault: str = "true") -> str:
    bazel.run("clean", "--config=no-cluster")
    return str(bazel.run("build", f"--define=fault={fault}", *flags, "//:last").stderr)


@pytest.mark.parametrize("command", ["init", "setup"])
def test_a_build_passes_when_its_cache_goes_away(bazel: Bazel, command: str, tmp_path: Path) -> None:
    with node_of_init(tmp_path, 0) as node:
        setup = [BINARY, "setup", "bazel", "--server=grpcs://127.0.0.1:1234", f"--tls_certificate={CERTIFICATE}"]
        lines = (tmp_path / "bazelrc").read_text() if command == "init" else subprocess.check_output(setup, text=True)
        configure(bazel, lines.replace("=TOKEN", f"={TOKEN}"))
        build(bazel, "--noexperimental_remote_cache_async")
        assert "2 remote cache hit" in build(bazel, fault=f"kill -9 {node.pid}")
    assert "4 local" in build(bazel)
    assert "Remote Cache" not in build(bazel, "--config=no-cluster")


def test_build_events_outlast_a_restart(bazel: Bazel, tmp_path: Path) -> None:
    with node_of_init(tmp_path, 1) as node, ThreadPoolExecutor() as pool:
        configure(bazel, (tmp_path / "bazelrc").read_text())
        # Only a local action can kill the node.
        result = pool.submit(build, bazel, "--remote_executor=", "--remote_cache=", fault=f"kill -9 {node.pid}")
        node.wait(timeout=TIMEOUT_S)
        time.sleep(OUTAGE_S)
        with running_node(tmp_path):
            assert "4 local" in result.result()


def test_one_config_turns_remote_execution_off(bazel: Bazel, tmp_path: Path) -> None:
    with node_of_init(tmp_path, 1):
        configure(bazel, (tmp_path / "bazelrc").read_text())
        assert "4 remote" in build(bazel)
    assert "4 local" in build(bazel, "--config=no-cluster")
