"""One node's process. Its ports and its disk stay the same across restarts."""

import json
import os
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from . import loopback
from .loopback import HOST
from .tasks import wait_until

START_TIMEOUT_S = 120
# A node with --write_back uploads its pending entries before it exits.
STOP_TIMEOUT_S = 400
LOG_TAIL_CHARACTERS = 1500
# Unless the flags give others.
SIZES = {"--cache_size": "2GiB", "--memory": "256MiB"}


class Node:
    def __init__(self, binary: Path, folder: Path, slots: int | str, flags: Sequence[str], prelude: str, port: int = 0) -> None:
        """`prelude` is a shell command that the node's process runs first."""
        self.name = folder.name
        self.folder = folder
        self.slots = slots
        self.port = port or loopback.free_port()
        self.gossip_port = loopback.free_port()
        self._process: subprocess.Popen[bytes] | None = None
        self._command = [
            *("sh", "-c", f'{prelude} && exec "$@"', "sh"),
            str(binary),
            f"--node_name={self.name}",
            f"--listen={HOST}",
            f"--port={self.port}",
            f"--bind_host={HOST}",
            f"--bind_port={self.gossip_port}",
            f"--advertise_host={HOST}",
            "--autojoin_udp=false",
            f"--cache_dir={folder / 'cache'}",
            *_unless_given(SIZES, flags),
            f"--worker_slots={slots}",
            f"--sandbox={os.environ.get('BBB_SANDBOX', 'auto')}",
            *flags,
        ]

    @property
    def is_running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    def peak_memory_bytes(self) -> int:
        assert self._process is not None
        status = Path(f"/proc/{self._process.pid}/status").read_text()
        return int(status.split("VmHWM:")[1].split()[0]) << 10

    def cpu_s(self) -> float:
        """The processor time of the process itself, without its actions."""
        assert self._process is not None
        # The clock of a process's CPU time, as clock_getcpuclockid(3) forms it on Linux.
        return time.clock_gettime(~self._process.pid << 3 | 2)

    def log(self) -> str:
        return (self.folder / "node.log").read_text(errors="replace")

    async def start(self, peers: Sequence["Node"]) -> None:
        """Starts the process, which joins the peers, and waits until it is healthy."""
        self._spawn(["--join=" + ",".join(f"{HOST}:{peer.gossip_port}" for peer in peers)] if peers else [])
        await wait_until(f"node {self.name} is healthy", self._is_healthy, START_TIMEOUT_S)

    def _spawn(self, flags: Sequence[str]) -> None:
        environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(self.folder),
            # The bucket's log tells nodes apart by their access keys.
            "AWS_ACCESS_KEY_ID": self.name,
            "AWS_SECRET_ACCESS_KEY": "not-a-secret",
            "AWS_EC2_METADATA_DISABLED": "true",
        }
        self.folder.mkdir(parents=True, exist_ok=True)
        with (self.folder / "node.log").open("ab") as log:
            self._process = subprocess.Popen([*self._command, *flags], env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    async def stop(self, timeout_s: float = STOP_TIMEOUT_S) -> None:
        """Lets the node drain and exit. If that takes too long, kills it and raises `TimeoutError`."""
        if self._process is None:
            return
        self._process.terminate()
        try:
            await wait_until(f"node {self.name} has exited", self._has_exited, timeout_s)
        finally:
            self.kill()

    def kill(self) -> None:
        assert self._process is not None
        self._process.kill()
        self._process.wait()

    async def cluster_page(self) -> dict[str, Any]:
        page: dict[str, Any] = json.loads(await loopback.request(self.port, "/cluster"))
        return page

    async def peer_bytes(self) -> int:
        """The blob bytes that this process has received from other nodes."""
        return int((await self.cluster_page())["peers"]["bytes"])

    async def _has_exited(self) -> bool:
        return not self.is_running

    async def _is_healthy(self) -> bool:
        if not self.is_running:
            raise RuntimeError(f"node {self.name} exited at startup; its log ends:\n{self.log()[-LOG_TAIL_CHARACTERS:]}")
        try:
            await loopback.request(self.port, "/healthz")
        except OSError:
            return False
        return True


class ExternalWorker(Node):
    """A process of the subcommand `worker`. It has no port."""

    def __init__(self, binary: Path, folder: Path, slots: int, token: str, flags: Sequence[str]) -> None:
        super().__init__(binary, folder, slots, flags, "true")
        self._command = [
            *("env", f"BBB_TOKEN={token}", str(binary), "worker"),
            f"--node_name={self.name}",
            *_unless_given({"--cache_dir": str(folder / "cache"), **SIZES}, flags),
            f"--worker_slots={slots}",
            f"--sandbox={os.environ.get('BBB_SANDBOX', 'auto')}",
            *flags,
        ]

    async def attach(self, port: int, scheme: str = "grpc") -> None:
        async def has_attached() -> bool:
            if not self.is_running:
                raise RuntimeError(f"worker {self.name} exited at startup; its log ends:\n{self.log()[-LOG_TAIL_CHARACTERS:]}")
            return "Attached to the cluster" in self.log()

        self._spawn([f"--server={scheme}://{HOST}:{port}"])
        await wait_until(f"worker {self.name} has attached", has_attached, START_TIMEOUT_S)


def _unless_given(defaults: dict[str, str], flags: Sequence[str]) -> list[str]:
    return [f"{name}={value}" for name, value in defaults.items() if not any(flag.startswith(f"{name}=") for flag in flags)]
