"""The project, on the reference cluster or on the README's node."""

# mypy: allow-untyped-decorators

import os
import shutil
import subprocess
import uuid
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from lab.buckets import S3Server
from lab.loopback import CHECKOUT, is_listening
from lab.machine import own_hosts
from lab.processes import bind
from lab.reference.deployment import NAME, Deployment, Variant
from lab.reference.servers import until
from lab.registry import running_registry
from lab.settings import BINARY, CLIENTS

from .project import Project


@pytest.fixture(scope="session", autouse=True)
def machine(work: Path, gates: Path) -> Iterator[None]:
    """Sets GATES and REGISTRY. Local and remote actions find the same programs, among them rustc."""
    own_hosts(work, NAME)
    (programs := work / "bin").mkdir()
    shutil.copy(shutil.which("buck2") or "", programs)
    (programs / "buildbuildbuild").symlink_to(BINARY)
    for name in ("rustc", "rustdoc"):
        (programs / name).symlink_to(f"../src/bin/{name}")
    bind(Path(subprocess.check_output(["rustc", "--print=sysroot"], cwd=CHECKOUT, text=True).strip()), "/usr/local/src")
    bind(programs, "/usr/local/bin")
    with running_registry(work / "registry") as registry:
        # Buck2's genrules start with /usr/bin/env.
        env = ["--hard-dereference", "--transform=s,^bin/busybox$,usr/bin/env,", "bin/busybox"]
        registry.push("small:1", "-C", CLIENTS / "small-image", ".", *env)
        os.environ.update(GATES=str(gates), REGISTRY=registry.address)
        yield


@pytest.fixture(scope="module")
def site(request: pytest.FixtureRequest, work: Path, minio: S3Server) -> Iterator[Deployment]:
    flags = [f"--allowed_images={os.environ['REGISTRY']}", "--drain_timeout=3s"]
    variant = Variant(getattr(request, "param", "haproxy"), flags, [f"--sandbox_folder={os.environ['GATES']}"])
    with ExitStack() as cleanup:
        yield Deployment(work / "nodes" / uuid.uuid4().hex[:8], cleanup, minio.port, variant)


@pytest.fixture
def example(tmp_path: Path) -> Iterator[Project]:
    example = Project(tmp_path)
    yield example
    example.run("buck2 kill")


@pytest.fixture
def project(example: Project, site: Deployment) -> Project:
    """The example after `setup`, with a token of CI and a cache of its own."""
    example.environment |= site.admin | {"BBB_TOKEN": site.new_token("ci/main")}
    example.run(f"buildbuildbuild setup buck2 --write --instance={uuid.uuid4()}")
    return example


@pytest.fixture
def node(tmp_path: Path) -> Iterator[None]:
    """It has no bucket, and a cache that a test can fill."""
    flags = ["--listen=127.0.0.1", "--worker_slots=auto", "--cache_size=128MiB", "--memory=64MiB"]
    with subprocess.Popen([BINARY, *flags], env={"HOME": str(tmp_path), "PATH": os.environ["PATH"]}) as process:
        try:
            until("the node listens", lambda: is_listening(1234))
            yield
        finally:
            process.terminate()
