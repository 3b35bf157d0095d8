"""Clients of the Remote Execution API other than Bazel."""

import pytest

from lab.manual import Block

from .claims import release, runs
from .job import Failed, Job
from .machine import Machine

RAN = 'Action ended.* outcome="succeeded"'


@pytest.fixture
def node(machine: Machine) -> Job:
    """A node, the clients, and a project that each of them can build."""
    machine.add_tools("other_clients/programs", "cmake/bin")
    # Siso would ask whether it runs in Google's cloud.
    machine.environment["GCE_METADATA_HOST"] = "127.0.0.1:9"
    machine.copy("tests/e2e/other_clients/project")
    machine.append("words.h", '#define WORDS "printed"\n')
    return machine.node()


@release
@runs("docs/start/other-clients.md#siso", "build")
def test_siso(machine: Machine, node: Job, build: Block) -> None:
    machine.run(f"cd out\n{build.take()}")
    node.expect(RAN)


@release
@runs("docs/start/other-clients.md#recc", "build")
def test_recc(machine: Machine, node: Job, build: Block) -> None:
    machine.run(build.take())
    node.expect(RAN)


@release
@runs("docs/start/other-clients.md#cmake", "build")
def test_cmake(machine: Machine, node: Job, build: Block) -> None:
    machine.run("cp -r . ~/elsewhere")
    machine.run(build.take())
    node.expect(RAN)
    machine.folder = machine.home / "elsewhere"
    assert "Action Cache hit" in machine.run(f'export PATH="$PATH:$HOME/bin" RECC_LOG_LEVEL=debug\n{build.take()}')
    assert machine.run("build/hello") == "printed\n"


@release
@runs("docs/start/other-clients.md#justbuild", "build")
def test_justbuild(machine: Machine, node: Job, build: Block) -> None:
    # It builds the first target of the alphabet.
    machine.run("""sed -i 's/"broken":/"wrong":/' TARGETS""")
    machine.run(build.take())
    node.expect(RAN)


@runs("docs/start/other-clients.md#credentials-for-siso-recc-and-justbuild", "login")
def test_login(machine: Machine, tls: str, login: Block) -> None:
    machine.node(tls, "--required_header=x-key=open-sesame", slots=0)
    machine.append("FILE", "open-sesame\n")
    assert "--credential_helper=host=" in machine.run(login.take())


@release
def test_a_login_for_port_443_is_not_sent_to_port_80(machine: Machine, tls: str) -> None:
    """Bazel asks its helper the same for both addresses."""
    machine.node(tls, "--required_header=x-key=open-sesame --port=443")
    machine.node("--required_header=x-key=open-sesame --port=80 --cache_dir=second")
    machine.run("echo open-sesame | buildbuildbuild login --server=grpcs://HOST --token_file=-")
    machine.append(".bazelrc", "build --credential_helper=buildbuildbuild --remote_executor=grpc://HOST\n")
    with pytest.raises(Failed, match="UNAUTHENTICATED"):
        machine.build()
