"""Faults of disks and links. Each lasts for a `with` block."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path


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
