# mypy: allow-untyped-decorators

import hashlib
import os
import pty
import re
import select
import socket
import subprocess
import termios
import textwrap
import threading
import time
import tty
import uuid
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from lab.bazel import Bazel
from lab.machine import own_hosts
from lab.processes import serving
from lab.settings import BINARY
from lab.tasks import wait_for

TIMEOUT_S = 60
# Nothing listens there.
OLD = "127.0.0.1:9"
# Bazel warns whenever a config gives a flag two values.
EXPECTED_WARNING = re.compile("discarding analysis cache|expanded (to )?from both option '--config=old'")


def command(home: Path, *words: str, text: str = "", check: bool = True) -> str:
    done = subprocess.run([BINARY, *words], cwd=home, env={"HOME": str(home)}, input=text, capture_output=True, text=True)
    assert done.returncode == 0 or not check, done.stderr
    return done.stdout


@contextmanager
def invitation_to(folder: Path, name: str, address: str = "127.0.0.1", slots: int = 1, identity: str = "dev/a") -> Iterator[str]:
    """Runs a new cluster, with a new CA if it has a name."""
    folder.mkdir(exist_ok=True)
    hosts = [f"--{flag}={address}" for flag in ("listen", "bind_host", "advertise_host")]
    flags = [f"--cache_dir={folder}/cache", "--cache_size=1GiB", *([f"--bucket={folder}/bucket"] if slots else [])]
    flags += [f"--tls_names={name}"] if name else []
    command(folder, "init", *hosts, *flags, "--autojoin_udp=false", f"--worker_slots={slots}")
    with serving(folder / "node.log", BINARY, f"--config={folder}/buildbuildbuild-cluster/this-machine.env", *hosts):
        yield wait_for("an invitation", lambda: command(folder, "token", "create", identity, "--invitation", check=False).strip())


@pytest.fixture(scope="module", params=[7, 8, 9])
def bazel(request: pytest.FixtureRequest, work: Path) -> Iterator[Bazel]:
    folder = work / f"home-{request.param}" / "project"
    folder.mkdir(parents=True)
    (folder / "MODULE.bazel").touch()
    (folder / "BUILD").write_text('genrule(name = "copy", srcs = ["in"], outs = ["out"], cmd = "cp $< $@")')
    with closing(Bazel(request.param, folder)) as bazel:
        bazel.command.remove("--nohome_rc")
        yield bazel


def log_in(bazel: Bazel, invitation: str) -> str:
    said = command(bazel.workspace.parent, "login", "-", "--bazelrc", text=invitation)
    if "bazel shutdown" in said:
        bazel.close()
    return said


def build(bazel: Bazel, workspace_line: str = "", *flags: str) -> str:
    """Returns the line that says where the action ran."""
    (bazel.workspace / ".bazelrc").write_text(workspace_line)
    (bazel.workspace / "in").write_text(str(uuid.uuid4()))
    said = bazel.run("build", "--bes_upload_mode=wait_for_upload_complete", *flags, "//:copy").stderr
    assert [line for line in said.splitlines() if "WARNING" in line and not EXPECTED_WARNING.search(line)] == []
    return next(line for line in said.splitlines() if line.startswith("INFO:") and " process" in line)


def test_the_lines_override_other_services_and_outlast_a_new_ca(bazel: Bazel, tmp_path: Path) -> None:
    with invitation_to(tmp_path / "first", "localhost") as invitation:
        assert "shutdown" not in log_in(bazel, invitation) + log_in(bazel, invitation)
        for scheme in ("grpc", "http"):
            assert "1 remote" in build(bazel, f"build --remote_cache={scheme}://{OLD}")
        assert "remote" not in build(bazel, "", "--config=no-cluster")
    with invitation_to(tmp_path / "only-a-cache", "localhost", slots=0) as invitation:
        assert "bazel shutdown" in log_in(bazel, invitation)
        assert "remote" not in build(bazel, f"build --remote_executor=grpc://{OLD}")


def build_with_a_download(bazel: Bazel, folder: Path, workspace_lines: str, *flags: str) -> None:
    """Bazel downloads a new file from a server on this machine, and the cluster copies it."""
    name = f"n{uuid.uuid4().hex}"
    (folder / name).write_text(name)
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=str(folder))) as origin:
        threading.Thread(target=origin.serve_forever, daemon=True).start()
        download = f'ctx.download("http://127.0.0.1:{origin.server_port}/{name}", "in", "{hashlib.sha256(name.encode()).hexdigest()}")'
        rule = f"def _fetch(ctx):\n    {download}\n    ctx.file('BUILD', ctx.read(Label('//:BUILD')))\nfetch = repository_rule(_fetch)"
        (bazel.workspace / "fetch.bzl").write_text(rule)
        (bazel.workspace / "MODULE.bazel").write_text('fetch = use_repo_rule("//:fetch.bzl", "fetch")\nfetch(name = "fetched")')
        try:
            assert "2 remote" in build(bazel, workspace_lines, *flags, "@fetched//:copy")
        finally:
            origin.shutdown()


def test_downloads_work_beside_an_old_downloader(bazel: Bazel, tmp_path: Path) -> None:
    with invitation_to(tmp_path, "localhost") as invitation:
        log_in(bazel, invitation)
        build_with_a_download(bazel, tmp_path, f"common --remote_cache=grpc://{OLD} --experimental_remote_downloader=grpc://{OLD}")


def test_the_token_of_init_reaches_no_old_service(bazel: Bazel, tmp_path: Path) -> None:
    (bazel.workspace.parent / ".bazelrc").write_text("")
    with socket.create_server(("127.0.0.1", 0)) as old:
        servers = ("remote_executor", "remote_cache", "bes_backend", "experimental_remote_downloader")
        flags = " ".join(f"--{flag}=grpc://127.0.0.1:{old.getsockname()[1]}" for flag in servers)
        # Bazel would fail to connect to these.
        flags += " --remote_proxy=unix:/absent --bes_proxy=unix:/absent"
        for start, config in ("build", []), ("build:old", ["--config=old"]):
            folder = tmp_path / start.replace(":", "-")
            folder.mkdir()
            (folder / ".bazelrc").write_text(f"{start} {flags}")
            with invitation_to(folder, name=""):
                build_with_a_download(bazel, folder, f"{start} {flags}\nimport {folder}/buildbuildbuild-cluster/bazelrc", *config)
        assert select.select([old], [], [], 0)[0] == []


def test_a_local_result_of_ci_passes_for_no_workers(bazel: Bazel, tmp_path: Path) -> None:
    def after_a_local_build(*flags: str) -> str:
        assert "remote" not in build(bazel, "", "--strategy=Genrule=local", *flags)
        bazel.run("clean")
        return bazel.run("build", "--bes_upload_mode=wait_for_upload_complete", "//:copy").stderr

    with invitation_to(tmp_path, "localhost", identity="ci/main") as invitation:
        log_in(bazel, invitation)
        assert "1 remote." in after_a_local_build()
        assert "1 remote cache hit" in after_a_local_build("--remote_upload_local_results")


def test_an_ipv6_address_works(bazel: Bazel, tmp_path: Path) -> None:
    with invitation_to(tmp_path, "::1", "::1") as invitation:
        assert ".netrc" in log_in(bazel, invitation)
        bazel.close()
        assert "1 remote" in build(bazel)


def test_a_name_that_bazel_cannot_use_breaks_no_build(bazel: Bazel, tmp_path: Path) -> None:
    own_hosts(tmp_path, "build_cluster")
    (bazel.workspace.parent / ".bazelrc").write_text("")
    with invitation_to(tmp_path, "build_cluster") as invitation:
        assert "Bazel cannot use the name build_cluster" in log_in(bazel, invitation)
        assert "token:dev/a" in command(bazel.workspace.parent, "whoami")
        assert "remote" not in build(bazel)


@contextmanager
def prompt(home: Path) -> Iterator[int]:
    """Gives the terminal of a `login`, which must succeed, restore its mode and leave nothing for the shell."""
    keyboard, terminal = pty.openpty()
    mode = termios.tcgetattr(terminal)
    with subprocess.Popen([BINARY, "login", "-"], stdin=terminal, stdout=terminal, env={"HOME": str(home)}) as login:
        try:
            await_text(keyboard, "Paste the invitation")
            yield keyboard
            assert login.wait(TIMEOUT_S) == 0
        finally:
            login.kill()
    assert termios.tcgetattr(terminal) == mode
    tty.setcbreak(terminal, termios.TCSANOW)
    assert select.select([terminal], [], [], 0)[0] == []


def await_text(keyboard: int, text: str) -> None:
    shown = b""
    while text.encode() not in shown:
        assert select.select([keyboard], [], [], TIMEOUT_S)[0], shown
        shown += os.read(keyboard, 4096)


def test_the_prompt_takes_a_wrapped_invitation(tmp_path: Path) -> None:
    with invitation_to(tmp_path, "localhost") as invitation:
        # At the second width, the first line is a valid invitation without a CA.
        for width in (76, invitation.index(":1234") + 5, 1000):
            lines = textwrap.wrap(invitation, width, break_on_hyphens=False)
            with prompt(tmp_path) as keyboard:
                os.write(keyboard, "\r".join(lines).encode() + b"\r")
        with prompt(tmp_path) as keyboard:
            os.write(keyboard, invitation.replace(":1234", ":1234\r").encode())
            time.sleep(1)  # The user presses Enter after the paste.
            os.write(keyboard, b"\r")
        with prompt(tmp_path) as keyboard:
            os.write(keyboard, f"{invitation[:200]}\r".encode())
            await_text(keyboard, "Paste the rest")
            os.write(keyboard, f"{invitation[200:]}\r".encode())
