"""The project, on the reference cluster or on the README's node."""

# mypy: allow-untyped-decorators

import os
import subprocess
import uuid
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from lab.reference.deployment import BINARY, Deployment, Variant
from lab.reference.servers import is_listening, until
from project import Project


@pytest.fixture(scope="module")
def site(request: pytest.FixtureRequest) -> Iterator[Deployment]:
    flags = [f"--allowed_images={os.environ['REGISTRY']}", "--drain_timeout=3s"]
    variant = Variant(getattr(request, "param", "haproxy"), flags, [f"--sandbox_folder={os.environ['GATES']}"])
    with ExitStack() as cleanup:
        yield Deployment(Path(os.environ["BBB_WORK"], "faulty", uuid.uuid4().hex[:8]), cleanup, int(os.environ["S3_PORT"]), variant)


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
