"""Git checkouts that call the subcommand `run`, and build tools that runners can see."""

import asyncio
import copy
import json
import os
import re
import shlex
import subprocess
import time
from collections.abc import Awaitable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlsplit

from .loopback import CHECKOUT, exchange
from .node import Node
from .processes import Finished, run
from .settings import BINARY, CLIENTS
from .tasks import wait_until

COLD_START = "cold start in a new runner"
LOST_RUNNER = "the files of its earlier steps are not here"
OWN_FAILURE = 125
# With this in its environment, a node holds a runner for its job for three seconds.
SHORT_HOLD = {"BBB_TEST_TIMEOUT_SPEEDUP": "100"}
# Starts a process that outlives its command.
DAEMON = "setsid sleep 4321 >/dev/null 2>&1 & until pgrep -fx 'sleep 4321' >/dev/null; do :; done;"


class Checkout:
    """A new git repository. A change of `environment` applies to the next call."""

    def __init__(self, folder: Path, server: str, files: Mapping[str, str] | None = None, binary: Path = BINARY) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.folder = folder
        self.binary = binary
        self.environment = {"PATH": os.environ["PATH"], "HOME": str(folder.parent), "USER": "ann", "BBB_SERVER": server}
        self.git("init", "--quiet", "--initial-branch=main")
        self.write(files or {"file": "1\n"})
        self.commit()

    def clone(self, folder: Path, *flags: str, job: str = "") -> "Checkout":
        """A clone of the same repository, as the CI job `job` has it."""
        self.git("clone", "--quiet", *flags, f"file://{self.folder}", str(folder))
        clone = copy.copy(self)
        clone.folder, clone.environment = folder, self.environment | ({"BBB_JOB": job} if job else {})
        clone.git("remote", "set-url", "origin", "https://example.com/team/app")
        return clone

    def git(self, *words: str) -> str:
        settings = ["user.name=Ann", "user.email=ann@example.com", "protocol.file.allow=always", "gc.auto=0"]
        command = ["git", *(word for setting in settings for word in ("-c", setting)), *words]
        return subprocess.check_output(command, cwd=self.folder, env=self.environment, text=True).strip()

    def write(self, files: Mapping[str, str]) -> None:
        for name, text in files.items():
            (self.folder / name).parent.mkdir(parents=True, exist_ok=True)
            (self.folder / name).write_text(text)

    def commit(self) -> None:
        self.git("add", "--all")
        self.git("commit", "--quiet", "--allow-empty", "--message=Edit")

    async def run(self, *words: str, code: int | None = 0, subfolder: str = "") -> Finished:
        return await run(self.binary, "run", *words, code=code, cwd=self.folder / subfolder, env=self.environment)

    async def shell(self, script: str, *flags: str, code: int | None = 0) -> Finished:
        return await self.run(*flags, "--", "sh", "-ec", script, code=code)

    async def here(self, script: str, code: int | None = 0) -> Finished:
        """Runs a script on this machine, in which `$RUN` is the subcommand."""
        return await run("bash", "-c", script, code=code, cwd=self.folder, env=self.environment | {"RUN": f"{self.binary} run"})

    @contextmanager
    def started(self, *words: str) -> Iterator["RunningCall"]:
        """A call that runs for the time of the block."""
        command = [str(self.binary), "run", *words]
        null, pipe = subprocess.DEVNULL, subprocess.PIPE
        with subprocess.Popen(command, cwd=self.folder, env=self.environment, stdin=null, stdout=pipe, stderr=pipe, text=True) as it:
            try:
                yield RunningCall(it)
            finally:
                it.kill()


class RunningCall:
    def __init__(self, process: subprocess.Popen[str]) -> None:
        self.process = process

    async def line(self) -> str:
        """Waits for the next line of stdout."""
        assert self.process.stdout
        return await asyncio.to_thread(self.process.stdout.readline)

    async def end(self) -> Finished:
        stdout, stderr = await asyncio.to_thread(self.process.communicate)
        return Finished(self.process.returncode, stdout, stderr)


def notices(call: Finished) -> str:
    """Its stderr without the line of its link."""
    return re.sub(r"buildbuildbuild: this call is \S+\n", "", call.stderr)


async def until_no_runner_is_held(node: Node, timeout_s: float = 60) -> None:
    async def are_free() -> bool:
        return not any(it["held"] or it["busy"] for it in json.loads((await node.get("/status.json"))[1])["runners"])

    await wait_until("no runner is held", are_free, timeout_s)


async def until_spares(node: Node, count: int, timeout_s: float = 60) -> None:
    async def are_ready() -> bool:
        runners = json.loads((await node.get("/status.json"))[1])["runners"]
        return len([it for it in runners if it["identity"] == "spare" and not it["busy"]]) >= count

    await wait_until(f"{count} spares are ready", are_ready, timeout_s)


async def until_saved(checkout: Checkout, saving: Awaitable[Finished], timeout_s: float = 120) -> Finished:
    """Waits for a call with --save, and for the end of its upload."""
    began_ms = time.time() * 1000
    call = await saving
    found = re.search(r"stor(?:ed|ing) the save (\S+)", call.stderr)
    assert found, call.stderr
    server = urlsplit(checkout.environment["BBB_SERVER"])
    headers = {"Content-Type": "application/json"}
    if token := checkout.environment.get("BBB_TOKEN"):
        headers["Authorization"] = f"Bearer {token}"
    question = json.dumps({"key": found[1], "fallbacks": [], "paths": []}).encode()

    # A program would count as the client's CPU time in benchmarks.
    async def is_stored() -> bool:
        assert server.hostname and server.port
        status, answer = await asyncio.to_thread(exchange, server.hostname, server.port, "POST", "/files/restore", question, headers)
        assert status == 200, answer
        entry = json.loads(answer)
        return bool(entry and json.loads(entry["description"])["saved_ms"] > began_ms)

    await wait_until("the save is stored", is_stored, timeout_s)
    return call


def show(source: Path, target: Path) -> Path:
    """Copies a tool to where a node can show it with --sandbox_folder, by hard links if that works."""
    if subprocess.run(["cp", "-al", source.resolve(), target], capture_output=True).returncode:
        subprocess.run(["rm", "-rf", target], check=True)
        subprocess.run(["cp", "-a", source.resolve(), target], check=True)
    return target


def show_bazel(tools: Path) -> None:
    """Writes `tools/bin/bazel`: a Bazel 9 that needs no registry, keeps all its files in HOME, and reads the usual rc files."""
    bazelrc = (CLIENTS / "bazelrc-9").read_text().replace("--symlink_prefix=/", "")
    (tools / "modules").mkdir()
    # The file also names googletest, which is installed only for the builds that need it.
    modules = [it for it in re.findall(r"=(/[^']*)'", bazelrc) if Path(it).exists()]
    for number, module in enumerate(modules):
        bazelrc = bazelrc.replace(f"={module}'", f"={show(Path(module), tools / 'modules' / str(number))}'")
    (tools / "bazelrc").write_text(bazelrc)
    bazel = show(CLIENTS / "bazel", tools / "bazel")
    options = re.sub("=/[^=\n]*/bazel/(?=share|lib|classes)", f"={bazel}/", (bazel / "startup").read_text())
    startup = dict(option.split("=", 1) for option in options.split())
    flags = [f"--bazelrc={tools}/bazelrc", "--nosystem_rc", "--host_jvm_args=-XX:TieredStopAtLevel=1"]
    script = ["#!/bin/sh"]
    # The Bazel of conda-forge comes unpacked, and must be able to write there. Its helpers find their libraries by a relative path.
    if unpacked := startup.pop("--install_base", None):
        unpack = f'mkdir -p "${{base%/*}}"; ln -s {bazel}/lib "$HOME/.cache/bazel/lib"; cp -a {shlex.quote(unpacked)} "$base"'
        script += ["base=$HOME/.cache/bazel/share/bazel/install/copy", f'[ -d "$base" ] || {{ {unpack}; }}']
        script.append('set -- --install_base="$base" "$@"')
    flags += [f"{name}={value}" for name, value in startup.items()]
    script.append(f'LD_LIBRARY_PATH={bazel}/lib exec {shlex.join([f"{bazel}/bazel", *flags])} "$@"')
    (tools / "bin").mkdir(exist_ok=True)
    (tools / "bin/bazel").write_text("\n".join(script) + "\n")
    (tools / "bin/bazel").chmod(0o755)


def example(name: str) -> dict[str, str]:
    """The files of an example."""
    folder = CHECKOUT / "examples" / name
    names = subprocess.check_output(["find", ".", "-type", "f", "-printf", "%P\n"], cwd=folder, text=True).split()
    return {name: (folder / name).read_text() for name in names} | {".gitignore": "/bazel-*\n"}
