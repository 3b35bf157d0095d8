"""Who gets a runner, and what its command may do."""

import json
from pathlib import Path

import pytest

from lab.cluster import Cluster
from lab.loopback import HOST
from lab.machine import make_certificate
from lab.processes import run
from lab.runners import COLD_START, DAEMON, OWN_FAILURE, Checkout, show
from lab.settings import BINARY, TRIAL
from lab.tasks import wait_until


async def test_identities_and_scopes_see_nothing_of_each_other(cluster: Cluster, policy: Path, work: Path) -> None:
    node = await cluster.add_node(1, f"--policy={policy}")
    checkout = Checkout(work / "checkout", node.url)

    async def visit(token: str, mark: str) -> list[str]:
        checkout.environment["BBB_TOKEN"] = token
        return (await checkout.shell(f"echo {mark} >>/tmp/marks; cat /tmp/marks")).stdout.split()

    visits = [await visit("bbb_dev", "ann"), await visit("bbb_bob", "bob"), await visit("bbb_dev", "ann")]
    assert visits == [["ann"], ["bob"], ["ann", "ann"]]
    # A CI job has one identity for main and for a pull request, and only its scope differs.
    unscoped = policy.read_text()
    assert await visit("bbb_ci", "main") == ["main"]
    scoped = unscoped.replace("max_slots", 'scope = "pr"\nmax_slots')
    for number, (text, mark, seen) in enumerate([(scoped, "pr", ["pr"]), (unscoped, "main", ["main"] * 2)]):
        policy.write_text(text)
        await wait_until("the policy applies", lambda: node.log().count("Loaded the changed policy") > number, 60)  # noqa: B023
        assert await visit("bbb_ci", mark) == seen
    checkout.environment["BBB_TOKEN"] = "bbb_plain"
    assert "lacks the permission run" in (await checkout.run("true", code=OWN_FAILURE)).stderr


async def test_a_secret_is_masked_and_stays_with_its_job(checkout: Checkout, work: Path) -> None:
    checkout.environment["KEY"] = "first-secret-value"
    assert (await checkout.shell(f'echo "$KEY" | tee ~/kept; {DAEMON}', "--secret=KEY")).stdout == "***\n"
    assert (await checkout.shell("cat ~/kept", "--secret=KEY")).stdout == "***\n"
    assert (await checkout.shell("cat ~/kept")).stdout == "***\n"

    first, guesser = (checkout.clone(work / name, job="7") for name in ("first", "guesser"))
    await first.shell('echo "$KEY" >~/kept', "--secret=KEY")
    await guesser.shell("test ! -e ~/kept")
    guesser.environment["KEY"] = "second-secret-value"
    await guesser.shell("test ! -e ~/kept", "--secret=KEY")
    assert (await first.shell("cat ~/kept")).stdout == "***\n"


async def test_the_network_needs_its_right(cluster: Cluster, policy: Path, work: Path) -> None:
    node = await cluster.add_node(1, f"--policy={policy}")
    checkout = Checkout(work / "checkout", node.url)
    fetch = ["curl", "--silent", "--max-time", "60", f"http://198.19.255.2:{node.port}/healthz"]
    checkout.environment["BBB_TOKEN"] = "bbb_dev"
    assert "without the network: the call has neither the permission" in (await checkout.run(*fetch, code=7)).stderr
    checkout.environment["BBB_TOKEN"] = "bbb_ci"
    await checkout.run(*fetch)


@pytest.mark.parametrize("is_external", [False, True])
async def test_the_credential_has_only_rights_of_the_caller_and_ends_with_it(
    cluster: Cluster, policy: Path, work: Path, gates: Path, is_external: bool
) -> None:
    shown = f"--sandbox_folder={gates}"
    bbb = show(TRIAL / "bbb", gates / "bbb")
    node = await cluster.add_node(0 if is_external else 1, f"--policy={policy}", shown)
    worker = await cluster.add_external_worker(node.port, 1, "bbb_worker", [shown]) if is_external else node
    checkout = Checkout(work / "checkout", node.url)
    admin = checkout.environment | {"BBB_TOKEN": "bbb_ci"}
    checkout.environment["BBB_TOKEN"] = (await run(BINARY, "token", "create", "ci/job", env=admin)).stdout.split()[0]
    # Not even another valid token counts inside.
    said = (await checkout.shell(f"{DAEMON} env; {bbb} whoami --header=x-build-key=bbb_ci")).stdout
    assert "You are token:ci/job." in said and ": read, execute, upload, network, events.\n" in said and "bbb_" not in said
    [listed] = json.loads((await run(BINARY, "status", "--json", env=admin)).stdout)["runners"]
    assert (listed["identity"], listed["busy"]) == ("token:ci/job", False)
    assert "of token:ci/job, idle on" in (await run(BINARY, "status", env=admin)).stdout

    checkout.git("remote", "add", "origin", "https://example.com/another")
    with checkout.started("sh", "-c", "echo begun; sleep 4321") as call:
        await call.line()
        await run(BINARY, "token", "revoke", "ci/job", env=admin)
        assert (await call.end()).code == OWN_FAILURE
    await wait_until("both runners have ended", lambda: not worker.runs("sleep 4321"), 60)


async def test_a_runner_reaches_a_node_with_tls_and_a_required_header(cluster: Cluster, work: Path, gates: Path) -> None:
    make_certificate(work, f"IP:{HOST}")
    bbb = show(TRIAL / "bbb", gates / "bbb")
    flags = [f"--tls_cert={work}/certificate.pem", f"--tls_key={work}/key.pem", "--required_header=x-key=open-sesame-1234"]
    flags.append(f"--sandbox_folder={gates}")
    node = cluster.new_node(1, flags)
    node.spawn()
    await wait_until("the node listens", lambda: "listens on" in node.log(), 120)
    checkout = Checkout(work / "checkout", f"grpcs://{HOST}:{node.port}")
    ended = await checkout.run(f"--tls_certificate={work}/certificate.pem", "--header=x-key=open-sesame-1234", "--", str(bbb), "whoami")
    assert "give you: read, execute, upload, network, containers, events." in ended.stdout and COLD_START in ended.stderr
