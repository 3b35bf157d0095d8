# mypy: allow-untyped-decorators

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab.machine import add_bazel, add_programs
from lab.registry import running_registry
from lab.settings import CLIENTS
from lab.tasks import wait_for

# The address at which containers reach the tests.
GATEWAY = "172.17.0.1"


@pytest.fixture(scope="session", autouse=True)
def docker(work: Path, gates: Path) -> Iterator[None]:
    """BBB_DOCKER_PLUGINS names a folder with another docker-compose and docker-buildx."""
    usr, home = CLIENTS / "docker-image/usr", work / "daemon"
    for name in [name for name in os.environ if name.startswith(("DOCKER_", "COMPOSE_"))]:
        del os.environ[name]
    os.environ.update(DOCKER_HOST=f"unix://{gates}/docker.sock", DOCKER_CONFIG=str(work / "docker"))
    (work / "docker").mkdir()
    (work / "docker/cli-plugins").symlink_to(os.environ.get("BBB_DOCKER_PLUGINS", usr / "libexec/docker/cli-plugins"))
    add_programs(
        work, *(usr / it for it in ("bin/docker", "bin/containerd", "bin/containerd-shim-runc-v2", "sbin/dockerd", "sbin/docker-proxy"))
    )
    add_bazel(work)
    with subprocess.Popen([Path(__file__).with_name("daemon")], env=os.environ | {"BBB_WORK": str(home), "GATEWAY": GATEWAY}) as daemon:
        try:
            wait_for("Docker is ready", lambda: daemon.poll() is not None or (home / "ready").exists())
            assert daemon.poll() is None
            yield
        finally:
            daemon.terminate()


@pytest.fixture(scope="session", autouse=True)
def mirror(work: Path) -> Iterator[None]:
    """Stands in for Docker Hub, for the nodes."""
    with running_registry(work / "registry", listen="0.0.0.0") as registry:
        left_out = [f"--exclude={pattern}" for pattern in ("./usr/share", "lto1", "*lto-dump*", "lib*san.*")]
        awk = ["-C", f"{CLIENTS}/small-image/bin", "--transform=s,^busybox$,./usr/bin/awk,", "busybox"]
        registry.push("library/gcc:14", *left_out, "-C", CLIENTS / "gcc-image", ".", *awk)
        os.environ["MIRROR"] = f"http://{GATEWAY}:{registry.address.rpartition(':')[2]}"
        yield
