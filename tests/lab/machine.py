"""Sets up the machine of a test: its host names, a certificate, and a `bazel` for the commands that a reader types."""

import os
import shlex
import socket
import subprocess
from pathlib import Path

from .loopback import CHECKOUT, HOST
from .processes import bind


def own_hosts(folder: Path, *names: str, more_lines: str = "") -> None:
    """Replaces /etc/hosts in the test's namespace. The names, and that of the machine, resolve to loopback."""
    (folder / "hosts").write_text(f"{HOST} localhost {socket.gethostname()} {' '.join(names)}\n{more_lines}\n")
    bind(folder / "hosts", "/etc/hosts")


def make_certificate(folder: Path, alternative_name: str) -> None:
    """Writes `certificate.pem` and `key.pem`. The name is as in `DNS:host`."""
    extensions = ["-addext", f"subjectAltName={alternative_name}", "-addext", "basicConstraints=CA:FALSE"]
    request = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=test", *extensions]
    subprocess.run([*request, "-keyout", "key.pem", "-out", "certificate.pem"], cwd=folder, capture_output=True, check=True)


def add_programs(folder: Path, *programs: Path) -> Path:
    """Links them into `folder/bin`, and puts that first on the PATH."""
    (folder / "bin").mkdir(exist_ok=True)
    for program in programs:
        (folder / "bin" / program.name).symlink_to(program)
    os.environ["PATH"] = f"{folder}/bin:{os.environ['PATH']}"
    return folder / "bin"


def add_bazel(folder: Path) -> None:
    """Puts a `bazel` on the PATH that needs no registry. `bazel_version` and `bazel_base` choose its version and its server."""
    settings = shlex.join([f"BBB_CLIENTS={os.environ['BBB_CLIENTS']}", f"bazel_bases={folder}/bases", "bazel_short_lived=yes"])
    sources = "".join(f". {shlex.quote(str(CHECKOUT / 'scripts' / name))}\n" for name in ("lib.sh", "bazel.sh"))
    program = add_programs(folder) / "bazel"
    program.write_text(f'#!/usr/bin/env bash\ndeclare {settings}\n{sources}bazel_raw "${{bazel_base:-first}}" "$@"\n')
    program.chmod(0o755)
