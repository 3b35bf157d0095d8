"""The machines and the operator of a test."""

# mypy: allow-untyped-decorators

from collections.abc import Iterator
from pathlib import Path

import pytest

from lab.buckets import KEYS, s3_server
from lab.machine import add_programs, own_hosts
from lab.settings import BINARY

from .machines import CLUSTER_ADDRESSES, OWN_ADDRESS, Machines
from .people import Shell


@pytest.fixture
def machines(work: Path) -> Iterator[Machines]:
    names = "".join(f"10.9.0.{number} node{number}\n" for number in range(1, 5))
    own_hosts(work, more_lines=names + CLUSTER_ADDRESSES)
    (add_programs(work) / "buildbuildbuild").symlink_to(BINARY)
    with Machines(work) as machines:
        yield machines


@pytest.fixture
def operator(work: Path, machines: Machines) -> Iterator[Shell]:
    with s3_server("minio", work / "s3", OWN_ADDRESS) as server:
        yield Shell(work / "operator", KEYS | {"AWS_ENDPOINT_URL": server.endpoint})
