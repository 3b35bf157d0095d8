"""Bare Debian machines: containers that boot systemd and sshd, on a bridge in the test's own network."""

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from lab.processes import Word, bind, serving
from lab.settings import CLIENTS
from lab.tasks import wait_for

OWN_ADDRESS = "10.9.0.254"
NAME = "builds.example.com"
CLUSTER_ADDRESSES = "".join(f"10.9.0.{number} {NAME}\n" for number in range(1, 4))
CGROUPS = Path("/sys/fs/cgroup")
# A machine's root is no root outside of it.
NSPAWN_FLAGS = "--private-users=pick --private-users-ownership=chown --register=no --keep-unit"
NSPAWN_FLAGS += " --link-journal=no --resolv-conf=off --timezone=off"
# The user `ops` has sudo, and prints a line at each login.
ACCOUNTS = """
useradd --create-home --shell /bin/bash ops
echo 'ops ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/ops
sed -i '1i echo Welcome' ~ops/.bashrc
for home in ~root ~ops; do install -D -m 644 /etc/key.pub $home/.ssh/authorized_keys; done
"""


def call(*words: Word) -> str:
    done = subprocess.run(words, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done
    return done.stdout.strip()


class Machine:
    def __init__(self, name: str, address: str, root: Path, init: int) -> None:
        self.name = name
        self.address = address
        self.root = root
        self._init = init

    def run(self, script: str) -> str:
        """Runs as the machine's root, without ssh."""
        enter = ["nsenter", f"--target={self._init}", "--all"]
        return call(*enter, "env", "-i", "PATH=/usr/sbin:/usr/bin", "HOME=/root", "sh", "-ec", script)

    def service(self, name: str) -> str:
        """A property of the node's unit."""
        return self.run(f"systemctl show --value --property={name} buildbuildbuild")

    def settings(self) -> str:
        return (self.root / "etc/default/buildbuildbuild").read_text()

    def add_variable(self, assignment: str) -> None:
        """Gives the service a variable that `deploy` does not know of."""
        folder = "/etc/systemd/system/buildbuildbuild.service.d"
        self.run(f"mkdir -p {folder}; printf '[Service]\\nEnvironment={assignment}\\n' >{folder}/test.conf")

    @contextmanager
    def cut_off(self) -> Iterator[None]:
        """All its packets are lost."""
        call("ip", "link", "set", f"vb-{self.name}", "nomaster")
        try:
            yield
        finally:
            call("ip", "link", "set", f"vb-{self.name}", "master", "lan")


class Machines(ExitStack):
    """Needs the test's own mounts, because it replaces /run, the cgroups and the settings of ssh."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self._folder = folder
        call("mount", "-t", "tmpfs", "-o", "mode=755", "run", "/run")
        if not (CGROUPS / "cgroup.controllers").exists():
            call("mount", "-t", "cgroup2", "cgroup2", CGROUPS)
        own = Path("/proc/self/cgroup").read_text().rpartition("0::/")[2].strip()
        self._cgroup = CGROUPS / own / f"bbb-machines-{os.urandom(4).hex()}"
        self._cgroup.mkdir()
        self.callback(self._remove_cgroups)
        call("sh", "-ec", f"ip link add lan type bridge; ip address add {OWN_ADDRESS}/24 dev lan; ip link set lan up")
        call("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", folder / "key")
        options = [f"IdentityFile {folder}/key", "StrictHostKeyChecking no", "UserKnownHostsFile /dev/null", "LogLevel ERROR"]
        (folder / "ssh_config").write_text("\n".join([*options, "ConnectTimeout 10", ""]))
        bind(folder / "ssh_config", "/etc/ssh/ssh_config")

    def boot(self, number: int) -> Machine:
        """The machine `nodeNUMBER` at 10.9.0.NUMBER."""
        name, address = f"node{number}", f"10.9.0.{number}"
        root, cgroup = self._folder / name, self._cgroup / name
        root.mkdir()
        cgroup.mkdir()
        call("tar", "-xf", CLIENTS / "machines/debian.tar", "-C", root, "--exclude=./dev/*")
        shutil.copy(self._folder / "key.pub", root / "etc")
        (root / "etc/hosts").write_text(f"127.0.0.1 localhost\n127.0.1.1 {name}\n{CLUSTER_ADDRESSES}")
        (root / "etc/host.conf").write_text("multi on\n")
        boot = f"systemd-nspawn --boot --directory={root} --machine={name} --network-bridge=lan --console=pipe {NSPAWN_FLAGS}"
        nspawn = self.enter_context(serving(self._folder / f"{name}.log", "sh", "-c", f"echo $$ >{cgroup}/cgroup.procs && exec {boot}"))

        def init() -> str:
            assert nspawn.poll() is None, (self._folder / f"{name}.log").read_text()
            return subprocess.run(["pgrep", f"--parent={nspawn.pid}", "--exact", "systemd"], capture_output=True, text=True).stdout

        machine = Machine(name, address, root, int(wait_for(f"{name} boots", init)))
        wait_for(f"{name} has sshd", lambda: machine.run("systemctl is-active ssh 2>&1 || true") == "active")
        machine.run(f"ip address add {address}/24 broadcast + dev host0; ip link set host0 up; {ACCOUNTS}")
        return machine

    def _remove_cgroups(self) -> None:
        (self._cgroup / "cgroup.kill").write_text("1")
        wait_for("the machines are gone", lambda: "populated 0" in (self._cgroup / "cgroup.events").read_text())
        call("find", self._cgroup, "-depth", "-type", "d", "-delete")
