"""The README, and the pages that lead from one node to a cluster."""

import re
import uuid
from pathlib import Path

from lab.manual import Block

from .claims import release, runs
from .machine import Machine
from .output import link_in

REMOTE_PROCESSES = re.compile(r"processes:.* (\d+ remote[a-z ]*)")


@runs("README.md", "node", "first", "again")
def test_readme(machine: Machine, node: Block, first: Block, again: Block) -> None:
    machine.run("bazel clean")
    machine.start(node.take())
    output = machine.run(f"cd ../..\n{first.take()}{again.take()}")
    assert REMOTE_PROCESSES.findall(output) == ["13 remote", "13 remote cache hit"]
    assert output.count("2 tests pass") == 2
    # Only build events tell the node of the tests.
    machine.repeat(f"curl -sS {link_in(output)}/tests", until="//:primes_test")


@runs("docs/start/one-node.md", "node", "builds", "events", "status")
def test_one_node(machine: Machine, node: Block, builds: Block, events: Block, status: Block) -> None:
    # Any workspace will do, and this one needs no compiler.
    (machine.folder / "BUILD.bazel").write_text(f'genrule(name = "table", outs = ["out"], cmd = "echo {uuid.uuid4()} >$@")')
    machine.start(node.take())
    assert REMOTE_PROCESSES.findall(machine.run(builds.take())) == ["1 remote", "1 remote cache hit"]
    machine.run(events.take())
    assert "//:table" in machine.run(f"buildbuildbuild report {link_in(machine.build())}")
    assert re.search(r"(?s)Health .*: ok.*Cache .*\d+%", machine.run(status.take()))


@runs("docs/start/bazel.md", "usual", "far")
def test_bazelrc(machine: Machine, usual: Block, far: Block) -> None:
    machine.node()
    machine.append(".bazelrc", usual.take() + far.take())
    assert "1 remote." in machine.build()


@runs("docs/start/cluster.md#try-it-on-one-machine", "first", "second")
def test_cluster_on_one_machine(machine: Machine, first: Block, second: Block) -> None:
    for node in [machine.start(first.take()), machine.start(second.take())]:
        node.wait()
        node.expect("Member joined")
    output = machine.build()
    assert "1 remote." in output
    # The token comes from .bazelrc.
    assert "//:table" in machine.run(f"buildbuildbuild report {link_in(output)}")


@runs("docs/start/cluster.md#on-real-machines", "steps")
@runs("docs/how-to/tls.md#renew-the-certificate", "renew")
def test_secure_cluster(machine: Machine, s3: str, steps: Block, renew: Block) -> None:
    """The stand-in for ssh plays the three machines."""
    machine.environment["PATH"] = f"{Path(__file__).parent}/hosts:{machine.environment['PATH']}"
    machine.run(steps.take({"builds.example.com": "node1", "node1 node2": "node1=0 node2"}))
    machine.repeat("buildbuildbuild status", until="3 members")
    assert ["SLOTS=0" in machine.run(f"ssh node{it} cat /etc/default/buildbuildbuild") for it in (1, 2)] == [True, False]
    assert machine.run(renew.take()).count("update without a restart") == 3
    served = "openssl s_client -connect node1:1234 -CAfile buildbuildbuild-cluster/ca.pem -x509_strict -verify_return_error"
    machine.repeat(served, until=machine.read("buildbuildbuild-cluster/server.pem").partition("-----END")[0])
    # This Bazel reads no file in the home folder.
    machine.run("cat ~/.bazelrc >>.bazelrc")
    assert "1 remote." in machine.build()
    assert "token:dev/dev1" in machine.run("buildbuildbuild whoami")


@release
@runs("docs/start/cluster.md#the-same-command-on-each-machine", "node")
@runs("docs/how-to/secure.md#invite-others", "invite")
def test_the_same_command(machine: Machine, s3: str, node: Block, invite: Block) -> None:
    first = machine.start(node.take())
    machine.environment |= another_node(machine, 1)
    machine.start(node.take())
    first.expect("Member joined")
    token = machine.run(invite.take()).partition("@")[0]
    for port in (1234, 1235):
        executor = f"--remote_executor=grpc://HOST:{port}"
        assert "1 remote." in machine.build(executor)
        assert "UNAUTHENTICATED" in machine.build(executor, "--remote_header=via=proxy", "|| true")
        assert "1 remote." in machine.build(executor, "--remote_header=via=proxy", f"--remote_header=x-build-key={token}")


@release
@runs("docs/how-to/discovery.md", "by_bucket", "by_address")
def test_discovery(machine: Machine, s3: str, by_bucket: Block, by_address: Block) -> None:
    machine.environment["BBB_AUTOJOIN_UDP"] = "false"
    machine.start(by_bucket.take())
    for number, method in enumerate((by_bucket, by_address), 1):
        machine.environment |= another_node(machine, number)
        machine.start(method.take()).expect("Member joined")


def another_node(machine: Machine, number: int) -> dict[str, str]:
    """The variables with which a command for another machine runs on this one."""
    return {"BBB_PORT": str(1234 + number), "BBB_BIND_PORT": str(7946 + number), "BBB_CACHE_DIR": f"{machine.home}/cache-{number}"}
