"""One node's process. Its ports and its disk stay the same across restarts."""

import asyncio
import json
import os
import re
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from . import loopback
from .loopback import HOST
from .network import LOOPBACK, Host
from .processes import Finished, Word, run
from .tasks import wait_until

START_TIMEOUT_S = 120
# A node with --write_back uploads its pending entries before it exits.
STOP_TIMEOUT_S = 400
LOG_TAIL_CHARACTERS = 1500
SIZES = {"--cache_size": "2GiB", "--memory": "256MiB"}


class Node:
    """A change of `binary`, `host`, `flags`, `defaults` or `environment` applies from the next start."""

    def __init__(
        self, binary: Path, folder: Path, slots: int | str, flags: Sequence[str], prelude: str, port: int = 0, host: Host = LOOPBACK
    ) -> None:
        """`prelude` is a shell command that the node's process runs first. On a host of its own, a node has the usual ports."""
        self.name = folder.name
        self.binary = binary
        self.folder = folder
        self.cache = folder / "cache"
        self.slots = slots
        self.host = host
        self.port = port or (1234 if host.namespace else loopback.free_port())
        self.gossip_port = 7946 if host.namespace else loopback.free_port()
        self.flags = list(flags)
        # Unless the flags have others.
        self.defaults = {
            "--node_name": self.name,
            "--port": str(self.port),
            "--bind_port": str(self.gossip_port),
            **dict.fromkeys(("--listen", "--bind_host", "--advertise_host"), host.address),
            "--autojoin_udp": "false",
            "--cache_dir": str(self.cache),
            **SIZES,
            "--worker_slots": str(slots),
            "--sandbox": os.environ.get("BBB_SANDBOX", "auto"),
        }
        self.environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(folder),
            # The log of a slow bucket tells nodes apart by their access keys.
            "AWS_ACCESS_KEY_ID": self.name,
            "AWS_SECRET_ACCESS_KEY": "not-a-secret",
            "AWS_EC2_METADATA_DISABLED": "true",
            # Otherwise a stop after a step of a CI job would wait five minutes for the next step.
            "BBB_TEST_JOB_WAIT_SPEEDUP": "3600000",
        }
        # For the requests of the test.
        self.headers: dict[str, str] = {}
        self.prelude = prelude
        self._process: subprocess.Popen[bytes] | None = None

    def __repr__(self) -> str:
        return self.name

    @property
    def url(self) -> str:
        return f"grpc://{self.host.at(self.port)}"

    # The process

    async def start(self, peers: Sequence["Node"] = ()) -> None:
        """Starts the process, which joins the peers, and waits until it is healthy."""
        self.spawn(*(["--join=" + ",".join(peer.host.at(peer.gossip_port) for peer in peers)] if peers else []))
        await wait_until(f"node {self.name} is healthy", self._is_healthy, START_TIMEOUT_S)

    def spawn(self, *flags: str) -> None:
        """Starts the process, and waits for nothing."""
        command = self._command(flags)
        with (self.folder / "node.log").open("ab") as log:
            self._process = subprocess.Popen(command, env=self.environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    async def refusal(self) -> Finished:
        """Starts a node that must exit by itself."""
        return await asyncio.wait_for(run(*self._command(()), code=None, env=self.environment), START_TIMEOUT_S)

    async def stop(self, timeout_s: float = STOP_TIMEOUT_S) -> None:
        """Lets the node drain and exit. If that takes too long, kills it and raises `TimeoutError`."""
        if self._process is not None:
            self._process.terminate()
            await self.exited(timeout_s)

    async def exited(self, timeout_s: float) -> None:
        try:
            await wait_until(f"node {self.name} has exited", lambda: not self.is_running, timeout_s)
        finally:
            self.kill()

    def kill(self) -> None:
        assert self._process is not None
        self._process.kill()
        self._process.wait()

    def lose(self) -> None:
        """Kills the node, and deletes its disk."""
        self.kill()
        # Its actions may still be ending.
        self.cache.rename(lost := self.folder / f"lost-{time.time_ns()}")
        shutil.rmtree(lost, ignore_errors=True)

    def signal(self, number: signal.Signals) -> None:
        os.kill(self.pid, number)

    @contextmanager
    def paused(self) -> Iterator[None]:
        """The node accepts connections, but never answers."""
        self.signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self.signal(signal.SIGCONT)

    @property
    def pid(self) -> int:
        assert self._process is not None
        return self._process.pid

    @property
    def is_running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    def peak_memory_bytes(self) -> int:
        return int(Path(f"/proc/{self.pid}/status").read_text().split("VmHWM:")[1].split()[0]) << 10

    def cpu_s(self) -> float:
        """The processor time of the process itself, without its actions."""
        # The clock of a process's CPU time, as clock_getcpuclockid(3) forms it on Linux.
        return time.clock_gettime(~self.pid << 3 | 2)

    def runs(self, text: str) -> bool:
        """Whether a process below the node has this text in its command line."""
        rows = subprocess.check_output(["ps", "-ewwo", "pid=,ppid=,args="], text=True).splitlines()
        parents = {int(pid): int(parent) for pid, parent, *_ in map(str.split, rows)}

        def is_below(pid: int) -> bool:
            return pid == self.pid or pid in parents and is_below(parents[pid])

        return any(is_below(int(row.split()[0])) for row in rows if text in row)

    # What it says

    def files_with(self, text: str) -> list[str]:
        """The files in its cache that have this text. The node may remove one meanwhile, such as a write that has reached the bucket."""
        found = []
        for folder, _, names in os.walk(self.cache):
            for path in (Path(folder, name) for name in names):
                with suppress(FileNotFoundError):
                    if not path.is_symlink() and path.is_file() and text.encode() in path.read_bytes():
                        found.append(str(path))
        return found

    def log(self) -> str:
        return (self.folder / "node.log").read_text(errors="replace")

    async def get(self, path: str) -> tuple[int, bytes]:
        def send() -> tuple[int, bytes]:
            with self.host.entered():
                return loopback.exchange(self.host.address, self.port, "GET", path, None, self.headers)

        return await asyncio.to_thread(send)

    async def cluster_page(self) -> dict[str, Any]:
        status, body = await self.get("/cluster")
        if status != 200:
            raise OSError(f"/cluster of {self.name}: status {status}")
        return dict(json.loads(body))

    async def members(self) -> set[str]:
        """The names of the members that are not leaving. Empty if the node does not answer."""
        try:
            return {member["name"] for member in (await self.cluster_page())["members"] if not member["leaving"]}
        except OSError:
            return set()

    async def pending(self) -> int:
        """The number of entries that are not in the bucket yet."""
        found = re.search(rb"(?m)^buildbuildbuild_write_back_pending (\d+)", (await self.get("/metrics"))[1])
        assert found
        return int(found[1])

    async def peer_bytes(self) -> int:
        """The blob bytes that this process has received from other nodes."""
        return int((await self.cluster_page())["peers"]["bytes"])

    def _command(self, more_flags: Sequence[str], *subcommand: str) -> list[Word]:
        self.folder.mkdir(parents=True, exist_ok=True)
        flags = [*self.flags, *more_flags]
        names = {flag.partition("=")[0] for flag in flags}
        words = [*(f"{name}={value}" for name, value in self.defaults.items() if name not in names), *flags]
        return self.host.command("sh", "-c", f'{self.prelude} && exec "$@"', "sh", self.binary, *subcommand, *words)

    def _check_running(self) -> None:
        if not self.is_running:
            raise RuntimeError(f"{self.name} exited at startup; its log ends:\n{self.log()[-LOG_TAIL_CHARACTERS:]}")

    async def _is_healthy(self) -> bool:
        self._check_running()
        try:
            return (await self.get("/healthz"))[0] == 200
        except OSError:
            return False


class ExternalWorker(Node):
    """A process of the subcommand `worker`. It has no port."""

    def __init__(self, binary: Path, folder: Path, slots: int, token: str, flags: Sequence[str]) -> None:
        super().__init__(binary, folder, slots, flags, "true")
        self.defaults = {name: self.defaults[name] for name in ("--node_name", "--cache_dir", *SIZES, "--worker_slots", "--sandbox")}
        self.environment["BBB_TOKEN"] = token

    async def attach(self, port: int, scheme: str = "grpc") -> None:
        def has_attached() -> bool:
            self._check_running()
            return "Attached to the cluster" in self.log()

        self.spawn(f"--server={scheme}://{HOST}:{port}")
        await wait_until(f"worker {self.name} has attached", has_attached, START_TIMEOUT_S)

    def _command(self, more_flags: Sequence[str], *subcommand: str) -> list[Word]:
        return super()._command(more_flags, "worker")
