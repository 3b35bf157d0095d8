"""The operator's and a developer's shells, and the builds and calls that the developer runs meanwhile."""

import os
import ssl
import subprocess
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

from lab.bazel import Bazel
from lab.manual import printed
from lab.tasks import wait_for

from .machines import NAME, Machine, call

PAGE = "docs/how-to/deploy.md"
FOLDER = "buildbuildbuild-cluster"
INIT = f"init --bucket=s3://bbb/main --worker_slots=2 --cache_size=2GiB --tls_names={NAME}"
CHAINS = 4
LEVELS = 3


class Shell:
    """A person with an empty home, which is also the current folder."""

    def __init__(self, home: Path, variables: Mapping[str, str] | None = None) -> None:
        home.mkdir()
        self.home = home
        self.environment = {"PATH": os.environ["PATH"], "HOME": str(home), "USER": home.name, **(variables or {})}

    def run(self, script: str, code: int = 0, typed: str = "") -> str:
        """Returns the output with the errors."""
        command = ["bash", "-ec", f"exec 2>&1\n{script}"]
        done = subprocess.run(command, cwd=self.home, env=self.environment, input=typed, stdout=subprocess.PIPE, text=True, timeout=600)
        print(f"$ {script.strip()}\n{done.stdout}")
        assert done.returncode == code, done.stdout
        return done.stdout


class Repeated:
    """Work of which one run follows the other, and none may fail."""

    _passed = 0
    _failure: BaseException | None = None

    def run(self) -> str:
        raise NotImplementedError

    @contextmanager
    def repeating(self) -> Iterator[None]:
        stop = threading.Event()

        def repeat() -> None:
            try:
                while not stop.is_set():
                    self.run()
                    self._passed += 1
            except BaseException as failure:
                self._failure = failure

        thread = threading.Thread(target=repeat)
        thread.start()
        try:
            self.wait_for_next()
            yield
        finally:
            stop.set()
            thread.join()
        assert self._failure is None, self._failure
        print(f"{self._passed} {type(self).__name__} have passed")

    def wait_for_next(self) -> None:
        """Waits until the current run and a whole further one have passed."""
        aim = self._passed + 2
        wait_for("two runs pass", lambda: self._failure or self._passed >= aim)
        assert self._failure is None, self._failure


class Builds(Repeated):
    """Builds that no cache has, with only the flags of the person's own files."""

    def __init__(self, person: Shell) -> None:
        self.workspace = person.home / "workspace"
        self.workspace.mkdir()
        (self.workspace / "MODULE.bazel").touch()
        rules = (
            f'genrule(name="make{chain}-{level}", srcs=["{f"{chain}-{level - 1}" if level else "source"}"], outs=["{chain}-{level}"],'
            f' cmd="sleep 1; (cat $<; echo {chain}) >$@")'
            for chain in range(CHAINS)
            for level in range(LEVELS)
        )
        (self.workspace / "BUILD").write_text("\n".join(rules))
        self.bazel = Bazel(9, self.workspace)
        self.bazel.command.remove("--nohome_rc")
        self.bazel.environment |= person.environment
        self.needs_shutdown = False

    def run(self) -> str:
        if self.needs_shutdown:
            self.bazel.close()
            self.needs_shutdown = False
        source = os.urandom(100_000)
        (self.workspace / "source").write_bytes(source)
        log = self.bazel.run("build", "//...").stderr
        assert f" {CHAINS * LEVELS} remote." in log or "remote cache hit" in log, log
        for chain in range(CHAINS):
            output = next(self.workspace.parent.glob(f"workspace-output/execroot/_main/bazel-out/*/bin/{chain}-{LEVELS - 1}"))
            assert output.read_bytes() == source + f"{chain}\n".encode() * LEVELS
        return log


class Calls(Repeated):
    """Calls of `run`, each of which reads a file that has just changed."""

    def __init__(self, person: Shell, program: str = "buildbuildbuild", checkout: str = "app") -> None:
        self._person, self._program, self._checkout = person, program, checkout
        # A call starts at most once, so it may end with 125 if the cluster breaks below it.
        self.may_be_lost = False
        person.run(f"git init -q {checkout}")

    def run(self) -> str:
        may_be_lost, text = self.may_be_lost, os.urandom(8).hex()
        script = f"cd {self._checkout}; echo {text} >source; {self._program} run -- sh -c 'sleep 2; cat source'"
        done = subprocess.run(["bash", "-ec", script], cwd=self._person.home, env=self._person.environment, capture_output=True, text=True)
        is_lost = done.returncode == 125 and (may_be_lost or self.may_be_lost)
        assert is_lost or (done.returncode, done.stdout) == (0, f"{text}\n"), done
        return done.stderr


def invite(operator: Shell, home: Path) -> tuple[Shell, Builds]:
    invitation = operator.run(printed(f"{PAGE}#invite-and-revoke", number=1))
    developer = Shell(home)
    developer.run(printed(f"{PAGE}#invite-and-revoke", number=2), typed=invitation)
    return developer, Builds(developer)


def starts(nodes: Sequence[Machine]) -> list[str]:
    """Changes for a node when it restarts."""
    assert [node.service("ActiveState") for node in nodes] == ["active"] * len(nodes)
    return [node.service("InvocationID") for node in nodes]


def deploy_with(operator: Shell, edit: str, code: int) -> str:
    """Deploys with a command of sed applied to the settings. After a failure, the edit is undone."""
    settings = operator.home / FOLDER / "cluster.env"
    before = settings.read_text()
    call("sed", "-i", edit, settings)
    assert settings.read_text() != before
    output = operator.run(printed(f"{PAGE}#change-a-setting"), code)
    if code:
        settings.write_text(before)
    return output


def serves_certificate(operator: Shell, nodes: Sequence[Machine]) -> None:
    expected = (operator.home / FOLDER / "server.pem").read_text()
    wait_for("all nodes show the certificate", lambda: all(ssl.get_server_certificate((it.address, 1234)) in expected for it in nodes))
