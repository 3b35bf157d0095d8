"""Features that a flag of Bazel turns on."""

import hashlib
import re
import shlex
import uuid

import pytest

from lab.manual import Block
from lab.reference.deployment import Deployment
from lab.tasks import wait_for

from .claims import release, runs
from .machine import Machine
from .output import link_in

pytestmark = [release, pytest.mark.usefixtures("site")]


@runs("docs/how-to/build-events.md", "bazelrc", "build")
def test_build_events(machine: Machine, bazelrc: Block, build: Block) -> None:
    machine.append(".bazelrc", bazelrc.take())
    machine.run(f"buildbuildbuild report {link_in(machine.run(build.take()))}")
    assert wait_for("the build is recorded", lambda: machine.query("SELECT branch, role FROM builds")) == [["main", "CI"]]


@pytest.mark.node_flags("--fetch_allow=127.0.0.1:8000")
@runs("docs/how-to/remote-downloads.md", "build")
def test_remote_download(machine: Machine, build: Block) -> None:
    content = str(uuid.uuid4())
    checksum = hashlib.sha256(content.encode()).hexdigest()
    machine.append("external.txt", content)
    machine.spawn("python3 -u -m http.server --bind 127.0.0.1 8000").expect("Serving")
    machine.append("MODULE.bazel", 'http_file = use_repo_rule("@bazel_tools//tools/build_defs/repo:http.bzl", "http_file")\n')
    machine.append("MODULE.bazel", f'http_file(name = "data", url = "http://127.0.0.1:8000/external.txt", sha256 = "{checksum}")\n')
    # No action has the file as an input, so only the download can bring it to the node.
    machine.append("BUILD.bazel", 'alias(name = "data", actual = "@data//file")\n')
    machine.run(build.take())
    assert machine.curl(f"/cas/{checksum}") == content


@runs("docs/how-to/remote-downloads.md#cache-whole-repositories", "bazelrc", "fill")
def test_repository_cache(machine: Machine, site: Deployment, bazelrc: Block, fill: Block) -> None:
    machine.append("origin/BUILD", 'exports_files(["data"])\n')
    machine.append("origin/data", content := str(uuid.uuid4()))
    checksum = machine.run("tar -czf origin.tar.gz -C origin . && rm -r origin && sha256sum origin.tar.gz").split()[0]
    machine.spawn("python3 -u -m http.server --bind 127.0.0.1 8000").expect("Serving")
    machine.append("MODULE.bazel", 'http_archive = use_repo_rule("@bazel_tools//tools/build_defs/repo:http.bzl", "http_archive")\n')
    machine.append("MODULE.bazel", f'http_archive(name = "origin", url = "http://127.0.0.1:8000/origin.tar.gz", sha256 = "{checksum}")\n')
    machine.append("copy/BUILD", 'genrule(name = "copy", srcs = ["@origin//:data"], outs = ["out"], cmd = "cp $< $@")\n')
    machine.append(".bazelrc", bazelrc.take())
    developers = machine.read(".bazelrc")
    (machine.folder / ".bazelrc").write_text(re.sub(r"bbb_[\w-]+", site.new_token("ci/repositories"), developers))
    machine.run(f"export bazel_base=ci\n{fill.take()}")
    # Only the cluster has the repository now.
    (machine.folder / "origin.tar.gz").unlink()
    (machine.folder / ".bazelrc").write_text(developers)
    machine.run("bazel_base=fresh bazel build --repository_cache= --repo_contents_cache= --symlink_prefix=bazel- //copy")
    assert machine.read("bazel-bin/copy/out") == content


@runs("docs/how-to/find-cache-misses.md#without-remote-execution", "bazelrc")
def test_execution_log(machine: Machine, site: Deployment, bazelrc: Block) -> None:
    (machine.folder / ".bazelrc").write_text(f"build {shlex.join(site.bazel_flags(use='cache'))}\n")
    machine.append(".bazelrc", bazelrc.take({"/tmp/exec.log": "exec.log"}))
    for _ in range(2):
        machine.append("primes.h", f"// {uuid.uuid4()}\n")
        machine.run(f"bazel build //:primes --invocation_id={(invocation := uuid.uuid4())}")
    machine.repeat(f"buildbuildbuild why {invocation}", until="primes.h changed")
