"""Features that a flag of Bazel turns on."""

import hashlib
import uuid

from lab.manual import Block
from lab.tasks import wait_for

from .claims import runs, slow
from .machine import EVENTS, EXECUTOR, Machine
from .output import link_in

pytestmark = slow


@runs("docs/how-to/build-events.md", "bazelrc", "build")
def test_build_events(machine: Machine, bazelrc: Block, build: Block) -> None:
    machine.node()
    machine.append(".bazelrc", f"build {EXECUTOR}\n{bazelrc.take()}")
    machine.run(f"buildbuildbuild report {link_in(machine.run(build.take()))}")
    assert wait_for("the build is recorded", lambda: machine.query("SELECT branch, role FROM builds")) == [["main", "CI"]]


@runs("docs/how-to/remote-downloads.md", "build")
def test_remote_download(machine: Machine, build: Block) -> None:
    content = str(uuid.uuid4())
    checksum = hashlib.sha256(content.encode()).hexdigest()
    machine.append("external.txt", content)
    machine.spawn("python3 -u -m http.server --bind 127.0.0.1 8000").expect("Serving")
    machine.node("--fetch_allow=127.0.0.1:8000")
    machine.append("MODULE.bazel", 'http_file = use_repo_rule("@bazel_tools//tools/build_defs/repo:http.bzl", "http_file")\n')
    machine.append("MODULE.bazel", f'http_file(name = "data", url = "http://127.0.0.1:8000/external.txt", sha256 = "{checksum}")\n')
    # No action has the file as an input, so only the download can bring it to the node.
    machine.append("BUILD.bazel", 'alias(name = "data", actual = "@data//file")\n')
    machine.run(build.take())
    assert machine.run(f"curl -sS http://HOST:1234/cas/{checksum}") == content


@runs("docs/how-to/find-cache-misses.md#without-remote-execution", "bazelrc")
def test_execution_log(machine: Machine, bazelrc: Block) -> None:
    machine.node(slots=0)
    machine.append(".bazelrc", f"build --remote_cache=grpc://HOST:1234 {EVENTS}\n" + bazelrc.take({"/tmp/exec.log": "exec.log"}))
    for _ in range(2):
        machine.append("primes.h", f"// {uuid.uuid4()}\n")
        machine.run(f"bazel build //:primes --invocation_id={(invocation := uuid.uuid4())}")
    machine.repeat(f"buildbuildbuild why {invocation}", until="primes.h changed")
