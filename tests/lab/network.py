"""Simulated hosts: network namespaces that `switch` connects. That needs TAP devices, but neither netem nor a firewall."""

import ctypes
import socket
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from .loopback import HOST
from .processes import Word, serving
from .tasks import wait_for

CLONE_NEWNET = 0x40000000
LAN = "lan"


@dataclass(frozen=True)
class Host:
    name: str
    address: str
    # The path of its network namespace. `None` is that of the test.
    namespace: str | None = None

    def at(self, port: int) -> str:
        return f"[{self.address}]:{port}" if ":" in self.address else f"{self.address}:{port}"

    def command(self, *words: Word) -> list[Word]:
        """The command that runs these words on the host."""
        return ["nsenter", f"--net={self.namespace}", "--", *words] if self.namespace else list(words)

    @contextmanager
    def entered(self) -> Iterator[None]:
        """The sockets that this thread makes meanwhile belong to the host."""
        if self.namespace is None:
            yield
            return
        with open("/proc/thread-self/ns/net") as home, open(self.namespace) as away:
            _enter(away.fileno())
            try:
                yield
            finally:
                _enter(home.fileno())


LOOPBACK = Host("loopback", HOST)


class Network:
    def __init__(self, socket_path: str) -> None:
        self._socket_path = socket_path

    def host(self, number: int, ipv6: bool = False) -> Host:
        """A new host with the addresses 10.0.0.NUMBER and fd00::NUMBER. Its nodes use one of them."""
        name = f"host{number}"
        namespace = self.tell(f"host {name} {LAN} 10.0.0.{number}/24 fd00::{number}/64")
        return Host(name, f"fd00::{number}" if ipv6 else f"10.0.0.{number}", namespace)

    def cut_off(self, *hosts: Host) -> None:
        """These hosts reach only each other."""
        for host in hosts:
            self.tell(f"move {host.name} away")

    def reconnect(self, *hosts: Host) -> None:
        for host in hosts:
            self.tell(f"move {host.name} {LAN}")

    def degrade(self, loss_percent: int, delay_ms: int) -> None:
        """Applies to each packet, in either direction."""
        self.tell(f"air {LAN} {loss_percent} {delay_ms}")

    def sent_bytes(self) -> int:
        return int(self.tell(f"count {LAN}").split()[1])

    def tell(self, command: str) -> str:
        """Sends one of the commands that `switch` lists."""
        with socket.socket(socket.AF_UNIX) as connection:
            connection.connect(self._socket_path)
            connection.sendall(f"{command}\n".encode())
            with connection.makefile() as answers:
                verdict, _, answer = answers.readline().rstrip("\n").partition(" ")
        assert verdict == "ok", answer
        return answer


@contextmanager
def simulated_network(folder: Path) -> Iterator[Network]:
    log = folder / "switch.log"
    # A short path, because that of a socket has at most 107 bytes.
    with serving(log, "env", f"--chdir={folder}", sys.executable, Path(__file__).with_name("switch.py"), "run", "switch") as switch:
        wait_for(f"the switch listens; see {log}", (folder / "switch").exists, timeout_s=60)
        yield Network(f"/proc/{switch.pid}/cwd/switch")


def _enter(namespace: int) -> None:
    if ctypes.CDLL(None, use_errno=True).setns(namespace, CLONE_NEWNET) != 0:
        raise OSError(ctypes.get_errno(), "cannot enter a network namespace")
