"""The fixtures of the end-to-end tests. A suite chooses other settings for `cluster` by defining `bucket` or `write_back` itself."""

# mypy: allow-untyped-decorators

import os
import random
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from .buckets import Bucket, Folder, Proxy, S3Server, s3_proxy, s3_server
from .cluster import Cluster
from .ledger import Ledger
from .network import Network, simulated_network
from .processes import mount_tmpfs
from .project import LIBRARY, Project
from .settings import BINARY


@pytest.fixture(scope="session")
def work() -> Path:
    """An empty folder for files and logs, which stay until the next run."""
    return Path(os.environ["BBB_WORK"])


@pytest.fixture
def tmp_path(work: Path) -> Path:
    """Like pytest's own, but below `work`, where the logs of nodes are checked and kept."""
    (work / "tmp").mkdir(exist_ok=True)
    return Path(tempfile.mkdtemp(prefix="", dir=work / "tmp"))


@pytest.fixture(scope="session")
def gates() -> Iterator[Path]:
    """A folder in which actions wait for files. It is not in `work`, which may be below /tmp, where actions cannot see it."""
    with tempfile.TemporaryDirectory(prefix="bbb-gates.", dir="/var/tmp") as folder:
        os.chmod(folder, 0o755)
        yield Path(folder)


@pytest.fixture
def seed() -> int:
    """Also seeds the module `random`."""
    seed = int(os.environ.get("BBB_SEED", random.randrange(1 << 15)))
    print(f"BBB_SEED={seed} repeats the random choices")
    random.seed(seed)
    return seed


@pytest.fixture
def cluster(work: Path, bucket: Bucket, write_back: bool) -> Iterator[Cluster]:
    """A cluster without nodes."""
    # With less memory, a node asks clients to retry when many large blobs arrive at once.
    cluster = Cluster(BINARY, work / "nodes", bucket, ["--memory=2GiB", f"--write_back={str(write_back).lower()}"])
    yield cluster
    cluster.kill_all()


@pytest.fixture
def write_back() -> bool:
    """As `init` sets it."""
    return True


@pytest.fixture
def bucket(folder_bucket: Folder) -> Bucket:
    return folder_bucket


@pytest.fixture
def folder_bucket(work: Path) -> Folder:
    """It is in memory, because a node exits if its first writes take ten seconds, as they can on a disk that other tests keep busy."""
    return Folder(mount_tmpfs(work / "bucket"))


@pytest.fixture(scope="session")
def garage(work: Path) -> Iterator[S3Server]:
    with s3_server("garage", work / "s3") as server:
        yield server


@pytest.fixture(scope="session")
def minio(work: Path) -> Iterator[S3Server]:
    with s3_server("minio", work / "s3") as server:
        yield server


@pytest.fixture
def proxy(work: Path, garage: S3Server, seed: int) -> Iterator[Proxy]:
    """Stands before `garage`."""
    with s3_proxy(garage, work, seed) as proxy:
        yield proxy


@pytest.fixture
def network(work: Path) -> Iterator[Network]:
    with simulated_network(work) as network:
        yield network


@pytest.fixture
def ledger(work: Path) -> Ledger:
    return Ledger(work / "ledger")


@pytest.fixture
def library(work: Path) -> Project:
    return Project(LIBRARY, work / "library")
