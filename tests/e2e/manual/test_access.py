"""TLS, headers, tokens, and withdrawing what a writer has cached."""

from lab.manual import Block
from lab.shell import commands

from .claims import runs, slow
from .machine import ADMIN, Machine
from .output import find


def status(machine: Machine, header: str, *arguments: str) -> int:
    """The status of a request for one entry of the cache."""
    return int(machine.run(f"curl -sS -o /dev/null -w '%{{http_code}}' -H '{header}' {' '.join(arguments)} http://HOST:1234/gradle/abc"))


def writes(machine: Machine, header: str) -> bool:
    return status(machine, header, "-X PUT -d result") < 300


def hits(machine: Machine) -> bool:
    return {200: True, 404: False}[status(machine, ADMIN.replace("=", ": "))]


@runs("docs/how-to/tls.md#with-your-own-certificate", "node")
def test_tls(machine: Machine, tls: str, node: Block) -> None:
    machine.start(node.take())
    assert machine.run("curl -sS https://HOST:1234/healthz").strip() == "ok"


@runs("docs/how-to/secure.md", "node")
def test_readers_and_writers(machine: Machine, node: Block) -> None:
    machine.start(node.take())
    assert writes(machine, "x-key: CI_SECRET")
    assert not writes(machine, "x-key: DEVELOPER_SECRET")
    assert [status(machine, f"x-key: {key}") for key in ("DEVELOPER_SECRET", "other")] == [200, 401]


@runs("docs/how-to/identities.md#start-with-named-tokens", "create")
def test_named_token(machine: Machine, tls: str, create: Block) -> None:
    machine.node_with_policy(tls, slots=0)
    del machine.environment["BBB_TOKEN"]
    token = find(r"bbb_\S+", machine.run(create.take({"NAME=VALUE": ADMIN})))
    assert "token:ci/main" in machine.run(f"BBB_TOKEN={token} buildbuildbuild whoami --server=grpcs://HOST:1234")


@slow
@runs("docs/how-to/rotate-keys.md", "withdraw")
def test_leaked_token(machine: Machine, withdraw: Block) -> None:
    machine.node_with_policy(slots=0)
    leaked = machine.token("ci/main")
    its_id = find(r"\b[0-9a-f]{8,}\b", machine.run("buildbuildbuild token list | grep ci/main"))
    second = machine.token("ci/main")
    assert writes(machine, f"x-build-key: {leaked}") and hits(machine)
    machine.run(withdraw.take({"ID": its_id}))
    assert not hits(machine)
    assert [writes(machine, f"x-build-key: {token}") for token in (leaked, second)] == [False, True]


@slow
@runs("docs/how-to/remove-bad-results.md#distrust-one-writer", "examples")
def test_distrust_a_writer(machine: Machine, examples: Block) -> None:
    machine.node_with_policy("--node_name=worker-7", slots=0)
    by_identity, *others = commands(examples.take())
    assert writes(machine, f"x-build-key: {machine.token('ci/nightly')}")
    assert hits_after_each(machine, [by_identity]) == [False]
    assert writes(machine, f"x-build-key: {machine.token('ci/main')}")
    assert hits_after_each(machine, others) == [True, False, False, True]


@slow
@runs("docs/how-to/remove-bad-results.md#set-a-cutoff", "examples")
def test_cutoff(machine: Machine, examples: Block) -> None:
    machine.node(slots=0)
    assert writes(machine, "x-key: none")
    assert hits_after_each(machine, list(commands(examples.take()))) == [False, False, False, True]


def hits_after_each(machine: Machine, script: list[str]) -> list[bool]:
    answers = []
    for command in script:
        machine.run(command)
        answers.append(hits(machine))
    return answers
