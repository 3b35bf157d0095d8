"""TLS, headers, tokens, and withdrawing what a writer has cached."""

from lab.manual import Block
from lab.reference.deployment import Deployment
from lab.shell import commands

from .claims import release, runs
from .machine import Machine
from .output import find

STATUS = "-o /dev/null -w '%{http_code}'"
ENTRY, WRITE = "/gradle/abc", "-X PUT -d result"


def writes(machine: Machine, token: str) -> bool:
    return int(machine.curl(ENTRY, STATUS, WRITE, token=token)) < 300


def hits(site: Deployment) -> bool:
    """All nodes must agree."""
    (status,) = {site.get(node, ENTRY)[0] for node in site.nodes}
    return {200: True, 404: False}[status]


@runs("docs/how-to/tls.md#with-your-own-certificate", "node")
def test_tls(machine: Machine, tls: str, node: Block) -> None:
    machine.start(node.take())
    assert machine.run("curl -sS https://HOST:1234/healthz").strip() == "ok"


@runs("docs/how-to/secure.md#readers-and-writers", "node")
def test_readers_and_writers(machine: Machine, node: Block) -> None:
    machine.start(node.take())
    requests = [f"CI_SECRET {WRITE}", f"DEVELOPER_SECRET {WRITE}", "DEVELOPER_SECRET", "other"]
    assert [int(machine.run(f"curl -sS {STATUS} http://HOST:1234{ENTRY} -H x-key:{it}")) for it in requests] == [200, 403, 200, 401]


@release
@runs("docs/how-to/identities.md#start-with-named-tokens", "create")
@runs("docs/how-to/rotate-keys.md", "withdraw")
def test_leaked_token(machine: Machine, site: Deployment, create: Block, withdraw: Block) -> None:
    site.command("token", "revoke", "ci/main")
    leaked = find(r"bbb_\S+", machine.run(create.take()))
    assert "token:ci/main" in machine.run(f"BBB_TOKEN={leaked} buildbuildbuild whoami")
    its_id = find(r"\b[0-9a-f]{8,}\b", machine.run("buildbuildbuild token list | grep ci/main | grep -v revoked"))
    second = site.new_token("ci/main")
    assert writes(machine, leaked) and hits(site)
    machine.run(withdraw.take({"ID": its_id}))
    assert not hits(site)
    assert [writes(machine, token) for token in (leaked, second)] == [False, True]


@release
@runs("docs/how-to/remove-bad-results.md#distrust-one-writer", "examples")
def test_distrust_a_writer(machine: Machine, site: Deployment, examples: Block) -> None:
    writer = site.workers[0]
    by_identity, *others = commands(examples.take({"worker-7": writer.name}))
    assert writes(machine, site.new_token("ci/nightly"))
    assert hits_after_each(machine, site, [by_identity]) == [False]
    machine.curl(ENTRY, WRITE, f"--fail --connect-to :::{writer.port}", token=site.new_token("ci/main"))
    assert hits_after_each(machine, site, others) == [True, False, False, True]


@release
@runs("docs/how-to/remove-bad-results.md#set-a-cutoff", "examples")
def test_cutoff(machine: Machine, site: Deployment, examples: Block) -> None:
    assert writes(machine, site.new_token("ci/main"))
    assert hits_after_each(machine, site, list(commands(examples.take()))) == [False, False, False, True]


def hits_after_each(machine: Machine, site: Deployment, script: list[str]) -> list[bool]:
    answers = []
    for command in script:
        machine.run(command)
        answers.append(hits(site))
    return answers
