#!/usr/bin/env python3
"""client.py GUEST BBB...: uses each `bbb` as a developer would: `login`, the credential helper, `run` and `report`.

The release workflow runs this on a Mac. A node needs Linux, and GitHub's Macs on Arm cannot virtualize, so QEMU emulates the machine
that make-guest has written to the folder GUEST. That machine reaches no network. The script needs only Python, git and QEMU.
"""

import contextlib
import json
import os
import pty
import re
import shlex
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

# Seconds for the boot, and for each command.
PATIENCE = 600
COMPOSED, DECOMPOSED = "caf\u00e9", "cafe\u0301"


@contextlib.contextmanager
def cluster(guest: Path, console: Path) -> Iterator[str]:
    """Yields an invitation."""
    with socket.create_server(("127.0.0.1", 0)) as unused:
        port = unused.getsockname()[1]
    boot_line = f"console=ttyS0 quiet panic=-1 mitigations=off cryptomgr.notests GUEST_INIT=/usr/bin/guest-init PORT={port}"
    options = f"""-accel tcg -cpu Nehalem,+rdrand -m 2G -nodefaults -display none -no-reboot -kernel kernel -initrd initrd
        -drive file=disk,if=virtio,format=raw,snapshot=on -nic user,model=virtio-net-pci,restrict=on,hostfwd=tcp:127.0.0.1:{port}-:{port}"""
    console.touch()
    command = ["qemu-system-x86_64", *options.split(), "-serial", f"file:{console}", "-append", boot_line]
    with subprocess.Popen(command, cwd=guest, stdin=subprocess.DEVNULL) as machine:
        try:
            deadline = time.monotonic() + PATIENCE
            while not (found := re.search(rb"^invitation: (\S+)\s", console.read_bytes(), re.MULTILINE)):
                assert machine.poll() is None, "the machine has stopped"
                assert time.monotonic() < deadline, "the cluster has not started"
                time.sleep(0.2)
            yield found[1].decode()
        except Exception:
            print(f"The machine's console:\n{console.read_text(errors='replace')}")
            raise
        finally:
            machine.kill()


class Laptop:
    """A new user with a checkout. No variable of a CI job reaches the commands."""

    def __init__(self, bbb: Path, home: Path) -> None:
        self.bbb, self.home, self.checkout = bbb, home, home / "My Project"
        self.variables = {"PATH": os.environ["PATH"], "HOME": str(home)}
        self.checkout.mkdir(parents=True)
        self.shell("git init --quiet && git config user.name Ann && git config user.email ann@example.org")

    def start(self, script: str, stdin: int = subprocess.DEVNULL) -> subprocess.Popen[str]:
        """In the script, $0 is the program under test."""
        command = ["/bin/sh", "-ec", script, str(self.bbb)]
        pipe = subprocess.PIPE
        return subprocess.Popen(command, cwd=self.checkout, env=self.variables, stdin=stdin, stdout=pipe, encoding="utf-8")

    def shell(self, script: str, exit_code: int = 0) -> str:
        return finish(self.start(script), exit_code)


def finish(process: subprocess.Popen[str], exit_code: int = 0) -> str:
    try:
        output = process.communicate(timeout=PATIENCE)[0]
    finally:
        process.kill()
    assert process.returncode == exit_code, f"{process.args!r} exited with {process.returncode}, not {exit_code}:\n{output}"
    return output


def expect(found: object, wanted: object) -> None:
    assert found == wanted, f"got {found!r}, want {wanted!r}"


def login_takes_a_paste_and_keeps_the_token_private(laptop: Laptop, invitation: str) -> None:
    keyboard, terminal = pty.openpty()
    login = laptop.start('exec "$0" login - --bazelrc', stdin=terminal)
    os.write(keyboard, f"{invitation}\n".encode())
    assert "dev/laptop" in finish(login)
    os.close(keyboard)
    os.close(terminal)
    files = (laptop.home / ".config/buildbuildbuild/logins").iterdir()
    expect({file.name: file.stat().st_mode & 0o777 for file in files}, {"localhost.json": 0o600, "localhost.pem": 0o600})


def the_credential_helper_of_bazelrc_gives_a_token_that_works(laptop: Laptop) -> None:
    words = shlex.split((laptop.home / ".bazelrc").read_text(), comments=True)
    options = dict(word.split("=", 1) for word in words if re.match("--.+=.", word))
    server, helper = options["--remote_executor"], options["--credential_helper"].removeprefix("localhost=")

    def headers(uri: str) -> dict[str, list[str]]:
        answer = laptop.shell(f"echo {shlex.quote(json.dumps({'uri': uri}))} | {shlex.quote(helper)} get")
        return dict(json.loads(answer)["headers"])

    expect(headers("https://other.example.org"), {})
    token = headers(server.replace("grpcs:", "https:"))["Authorization"][0].removeprefix("Bearer ")
    flags = shlex.join([f"--server={server}", f"--tls_certificate={options['--tls_certificate']}"])
    assert "dev/laptop" in laptop.shell(f'HOME=/nonexistent BBB_TOKEN={token} "$0" whoami {flags}')


def run_sends_the_files_as_git_has_them(laptop: Laptop) -> None:
    laptop.shell(f"""
        printf '#!/bin/sh\\ncat link\\n' >show && chmod +x show && ln -s Notes link && echo one >Notes && echo accent >{DECOMPOSED}
        git add . && git commit --quiet --message=First""")
    # Git for macOS composes the name, and the runner must have the same bytes as the commit.
    tracked = laptop.shell("git ls-files -z").split("\0")[:-1]
    expect(tracked, ["Notes", COMPOSED if sys.platform == "darwin" else DECOMPOSED, "link", "show"])
    expect(laptop.shell('"$0" run -- sh -c "ls && git status --porcelain && ./show"').split(), [*tracked, "one"])


def run_sees_an_edit_that_keeps_the_size_and_the_time(laptop: Laptop) -> None:
    notes = laptop.checkout / "Notes"
    before = notes.stat()
    # The client remembers only the digests of files that are older than two seconds.
    time.sleep(max(0, before.st_ctime + 4 - time.time()))
    expect(laptop.shell('"$0" run -- ./show'), "one\n")
    notes.write_text("two\n")
    os.utime(notes, ns=(before.st_atime_ns, before.st_mtime_ns))
    expect(laptop.shell('"$0" run -- ./show'), "two\n")


def run_passes_on_pipes_and_their_end(laptop: Laptop) -> None:
    expect(laptop.shell('echo unnamed | "$0" run -- cat'), "unnamed\n")
    expect(laptop.shell('mkfifo ~/pipe; (echo named; sleep 1) >~/pipe & exec "$0" run -- cat <~/pipe'), "named\n")


def run_fetches_outputs_and_loses_none_silently(laptop: Laptop) -> None:
    laptop.shell('"$0" run --output=out -- sh -c "mkdir out && cp -P show link Notes out"')
    expect(laptop.shell("cd out && readlink link && ./show"), "Notes\ntwo\n")
    for folder, first, second in [("case", "name", "NAME"), ("form", COMPOSED, DECOMPOSED)]:
        (laptop.home / first).touch()
        call = f'"$0" run --output={folder} -- sh -c "mkdir {folder} && echo 1 >{folder}/{first} && echo 2 >{folder}/{second}" 2>&1'
        if (laptop.home / second).exists():
            assert "are one file" in laptop.shell(call, exit_code=125)
        else:
            laptop.shell(call)
            expect(laptop.shell(f"cd {folder} && cat {first} {second}"), "1\n2\n")


def ctrl_c_interrupts_the_command(laptop: Laptop) -> None:
    call = laptop.start('exec "$0" run -- sh -c "echo started && sleep 300"')
    assert call.stdout
    expect(call.stdout.readline(), "started\n")
    call.send_signal(signal.SIGINT)
    finish(call, exit_code=130)


def report_shows_the_failed_call(laptop: Laptop) -> None:
    laptop.shell(""" "$0" run -- sh -c 'echo "broken: $((6 * 7))"; exit 3' """, exit_code=3)
    report = laptop.shell('"$0" report --wait=5m')
    assert report.startswith("## Failed"), report
    assert "broken: 42" in report, report


def main(guest: str, *programs: str) -> None:
    with tempfile.TemporaryDirectory() as work, cluster(Path(guest), Path(work, "console")) as invitation:
        for number, program in enumerate(programs):
            laptop = Laptop(Path(program).absolute(), Path(work, f"home {number}"))
            print(laptop.shell('"$0" --version'), end="", flush=True)
            login_takes_a_paste_and_keeps_the_token_private(laptop, invitation)
            for check in [
                the_credential_helper_of_bazelrc_gives_a_token_that_works,
                run_sends_the_files_as_git_has_them,
                run_sees_an_edit_that_keeps_the_size_and_the_time,
                run_passes_on_pipes_and_their_end,
                run_fetches_outputs_and_loses_none_silently,
                ctrl_c_interrupts_the_command,
                report_shows_the_failed_call,
            ]:
                check(laptop)
                print(f"ok: {check.__name__}", flush=True)


if __name__ == "__main__":
    if len(sys.argv) < 3:
        sys.exit(__doc__)
    main(*sys.argv[1:])
