"""Faults of disks, memory and links. Each lasts for a `with` block."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from lab.reference.servers import until

CGROUPS = Path("/sys/fs/cgroup")
HAS_V1 = (CGROUPS / "memory").is_dir()
# The cgroup that stands for the machine of one worker. The worker and other programs each have a cgroup below it.
MACHINE = CGROUPS / ("memory" if HAS_V1 else "") / f"bbb-drill-{os.getpid()}"


@contextmanager
def own_disk(folder: Path) -> Iterator[None]:
    """Mounts a new file system, which can be frozen."""
    folder.mkdir(parents=True)
    script = 'truncate -s 3G "$0.img" && mkfs.ext4 -q "$0.img" && mount -o loop,noinit_itable "$0.img" "$0" && rm "$0.img"'
    subprocess.run(["sh", "-c", script, folder], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", folder], check=True)


@contextmanager
def frozen(disk: Path) -> Iterator[None]:
    """All writes hang. A shell in another session thaws the disk when its input closes, so also if the suite is killed."""
    assert disk.is_mount(), "this would freeze the disk of the checkout"
    script = 'trap "" PIPE TERM; fsfreeze --freeze "$0" || exit; echo frozen; read -r _; fsfreeze --unfreeze "$0"'
    with subprocess.Popen(["sh", "-c", script, disk], stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True) as shell:
        assert shell.stdout and shell.stdout.readline()
        yield


@contextmanager
def small_machine() -> Iterator[str]:
    """Makes a machine of 1 GiB. Gives a shell command that moves its shell there."""

    def remove() -> bool:
        with suppress(OSError):
            for folder, _, _ in os.walk(MACHINE, topdown=False):
                Path(folder).rmdir()
        return not MACHINE.exists()

    MACHINE.mkdir()
    try:
        (MACHINE / ("memory.limit_in_bytes" if HAS_V1 else "memory.max")).write_text("1G")
        (MACHINE / ("memory.swappiness" if HAS_V1 else "memory.swap.max")).write_text("0")
        if not HAS_V1:
            (MACHINE / "cgroup.subtree_control").write_text("+memory")
        for name in ("worker", "others"):
            (MACHINE / name).mkdir()
        yield f"echo $$ >{MACHINE}/worker/cgroup.procs"
    finally:
        until("the machine's processes have ended", remove)


@contextmanager
def crowded() -> Iterator[None]:
    """Other programs take 720 MiB of the small machine. Each holds its buffer until its output is read."""
    script = f"echo $$ >{MACHINE}/others/cgroup.procs; exec dd if=/dev/zero bs=120M count=1"
    with ExitStack() as stack:
        for _ in range(6):
            program = stack.enter_context(subprocess.Popen(["sh", "-c", script], stdout=subprocess.PIPE))
            assert program.stdout and program.stdout.read(1)
        yield


@contextmanager
def dropped(*matches: str) -> Iterator[None]:
    """Loses the packets that match one of these nft expressions. They are dropped on arrival, so that the sender gets no error."""
    marks = "".join(f"{match} meta mark set 1;" for match in matches)
    table = f"""table ip faults {{
        chain sent {{ type filter hook output priority 0; {marks} }}
        chain received {{ type filter hook input priority 0; meta mark 1 drop; }}
    }}"""
    subprocess.run(["nft", table], check=True)
    try:
        yield
    finally:
        subprocess.run(["nft", "delete table ip faults"], check=True)
