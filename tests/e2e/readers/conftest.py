# mypy: allow-untyped-decorators

from collections.abc import Iterator
from pathlib import Path

import pytest

from .builds import Workspace
from .site import Site, running_site


@pytest.fixture(scope="session")
def site(work: Path) -> Iterator[Site]:
    with running_site(work / "nodes/plain") as site:
        yield site


@pytest.fixture(scope="session")
def workspace(work: Path, site: Site) -> Iterator[Workspace]:
    workspace = Workspace(work / "workspace", site)
    yield workspace
    workspace.bazel.close()


@pytest.fixture(scope="session")
def failed(workspace: Workspace) -> str:
    """The id of a build of everything."""
    return workspace.build("test", "//:all", "--runs_per_test=//:flakes@20", code=1)
