import asyncio
import hashlib
import os
import shutil
import uuid
from collections.abc import Callable
from pathlib import Path

import pytest

from lab.actions import Action
from lab.cluster import Cluster
from lab.processes import bind, run
from lab.project import LIBRARY, Project
from lab.registry import running_registry
from lab.runners import Checkout
from lab.settings import CLIENTS
from lab.tasks import wait_until

from .machines import QUICK_CHECKS, Machine, output, printing, until_missed


def script(command: str) -> Action:
    return Action(f"{command} >out", outputs=["out"], target=command)


async def test_results_follow_each_kind_of_tool_and_no_other_file(cluster: Cluster, work: Path) -> None:
    cluster.environment |= QUICK_CHECKS
    machine = Machine(work / "machine")
    for path in ("/usr/bin/our-cc", "/usr/bin/our-cc-12", "/usr/bin/shadowed", "/usr/bin/unused", "/usr/lib/our/12/cc1", "/opt/our/1/lint"):
        machine.install(path, printing("old"))
    for path in ("/usr/bin/our-cc-13", "/opt/our/2/lint"):
        machine.install(path, printing("new"))
    machine.install("/usr/include/our/api.h", "old")
    machine.install("/usr/lib/our/module.py", "print('old')")
    machine.link("/usr/bin/default-cc", "our-cc-12")
    machine.link("/opt/our/current", "1")
    await run("/usr/bin/python3", "-m", "compileall", machine.root / "usr/lib/our")
    updates: dict[str, Callable[[], object]] = {
        "our-cc": lambda: machine.install("/usr/bin/our-cc", printing("new")),
        "default-cc": lambda: machine.link("/usr/bin/default-cc", "our-cc-13"),
        "cat /usr/include/our/api.h": lambda: (machine.root / "usr/include/our/api.h").write_text("new"),
        "/usr/lib/our/12/cc1": lambda: machine.install("/usr/lib/our/12/cc1", printing("new")),
        "/opt/our/current/lint": lambda: machine.link("/opt/our/current", "2"),
        "shadowed": lambda: machine.install("/usr/local/bin/shadowed", printing("new")),
        "PYTHONPATH=/usr/lib/our /usr/bin/python3 -Sc 'import module'": lambda: machine.install("/usr/lib/our/module.py", "print( 'new')"),
    }
    client = cluster.client(await cluster.add_node(0))
    worker = await machine.start(cluster)

    await client.build(first := script("echo"))
    await run("nsenter", f"--target={worker.pid}", "--mount", "unused")
    await client.build(script("echo after the host"))
    assert not await client.passes(script("late"))
    machine.install("/usr/bin/unused", printing("new"))
    machine.install("/usr/bin/late", printing("late"))
    assert await output(client, script("late")) == ("late", False)
    assert "has changed" not in worker.log()
    await worker.stop()
    await cluster.start([worker])
    assert (await client.build(first)).is_hit, "only the host has used that program"

    for command, update in updates.items():
        assert await output(client, script(command)) == ("old", False)
        assert await output(client, script(command)) == ("old", True)
        update()
        await until_missed(client, script(command))
        assert await output(client, script(command)) == ("new", False)


async def test_a_program_that_was_missing_runs_as_soon_as_it_is_installed(cluster: Cluster, work: Path) -> None:
    machine = Machine(work / "machine")
    # No overlay can show all of a folder with a mount below it.
    (work / "empty").mkdir()
    bind(work / "empty", str(machine.root / "usr/local/share"))
    client = cluster.client(await machine.start(cluster))
    action = script("/usr/lib/our/deep/tool")
    machine.install("/usr/lib/our/deep/other", "")
    assert not await client.passes(action)
    machine.install("/usr/lib/our/deep/tool", printing("old"))
    assert await output(client, action) == ("old", False)
    machine.install("/usr/lib/our/deep/tool", printing("new"))
    await until_missed(client, action)


async def test_a_tool_that_actions_may_no_longer_use_counts_as_changed(cluster: Cluster, work: Path) -> None:
    cluster.environment |= QUICK_CHECKS
    machine = Machine(work / "machine")
    updates: dict[str, Callable[[], None]] = {
        "/opt/our/bin/tool": lambda: os.chown(machine.root / "opt/our", 4321, 4321),
        "/usr/bin/our-cc": lambda: (machine.root / "usr/bin/our-cc").chmod(0o700),
    }
    for path in updates:
        machine.install(path, printing("old"))
    client = cluster.client(await machine.start(cluster))
    for path, update in updates.items():
        assert await output(client, script(path)) == ("old", False)
        update()
        await until_missed(client, script(path))


async def test_commands_that_span_an_update_see_the_new_files_and_give_no_hit(cluster: Cluster, work: Path) -> None:
    machine = Machine(work / "machine")
    machine.install("/opt/sdk/lib/version", "old")
    machine.install("/usr/bin/our-cc", printing("old"))
    node = await machine.start(cluster, "--worker_slots=2")
    client, job = cluster.client(node), Checkout(work / "origin", node.url)
    job.environment["BBB_JOB"] = "1"
    await job.shell("cat /opt/sdk/lib/version; our-cc")
    # The overlays of /opt and /usr are refreshed one after the other.
    waits_for_update = "until grep -q new /opt/sdk/lib/version && our-cc | grep -q new; do sleep 0.$((1)); done; our-cc"
    spanning = asyncio.create_task(output(client, script(waits_for_update)))
    await wait_until("the action runs", lambda: node.runs("sleep 0.1"), 60)

    machine.install("/usr/bin/our-cc", printing("new"))
    shutil.rmtree(machine.root / "opt/sdk/lib")
    machine.install("/opt/sdk/lib/version", "new")
    assert await asyncio.wait_for(spanning, 60) == ("new", False)
    assert (await job.shell("our-cc; cat /opt/sdk/lib/version")).stdout == "new\nnew"
    assert await client.look_up(script(waits_for_update)) is None


@pytest.mark.warns("policy_mistake")
async def test_results_outlive_all_machines_only_if_the_new_ones_are_equal(cluster: Cluster, work: Path) -> None:
    tokens = f'[tokens]\nworker = "{hashlib.sha256(b"bbb_worker").hexdigest()}"\n'
    rules = '[[rule]]\ntoken = "worker"\nrights = ["work"]\n[[rule]]\nanyone = true\nrights = ["execute", "pages"]\n'
    (work / "policy.toml").write_text(tokens + rules)
    cluster.flags.append(f"--policy={work}/policy.toml")
    action = script("our-cc")
    for number, (version, is_hit) in enumerate([("old", False), ("old", True), ("new", False)]):
        machine = Machine(work / f"machine{number}")
        machine.install("/usr/bin/our-cc", printing(version))
        node = await cluster.replace_all(0)
        client = cluster.client(node)
        assert (await client.look_up(action) is not None) == (number > 0), "a pool at zero keeps its results"
        # With the name of its predecessor, which would otherwise count for two more minutes.
        worker = await cluster.add_external_worker(node.port, 1, "bbb_worker", ["--node_name=w"], machine.prelude)
        if version == "new":
            await until_missed(client, action)
        await client.build(script(f"echo {number}"))
        assert await output(client, action) == (version, is_hit)
        await wait_until("the inventory is stored", lambda: list(work.glob("**/tools/v1/inventory.pb")), 60)
        await worker.stop()


@pytest.mark.tools("bazel")
async def test_three_workers_are_updated_one_by_one_under_bazel(cluster: Cluster, work: Path) -> None:
    cluster.environment |= QUICK_CHECKS
    machines = [Machine(work / f"machine{number}") for number in range(3)]
    for machine in machines:
        machine.install("/usr/bin/unused", printing("old"))
    node, *_ = [await machine.start(cluster) for machine in machines]
    project = Project(LIBRARY, work / "project")
    targets = ["//:part_1", "//:part_2"]
    old = await project.build(node.url, *targets)
    assert old.remote > 3 and len(old.workers) > 1
    client = cluster.client(node)
    # One action on each worker, whose result is withdrawn together with those of the build.
    witnesses = [Action("g++ --version", platform={"worker-name": worker.name}) for worker in cluster.nodes]
    for witness in witnesses:
        await client.build(witness)

    for machine in machines:
        machine.install("/usr/bin/unused", printing("new"))
    compiler = Path("/usr/bin/g++").resolve()
    for machine in machines:
        warm = await project.build(node.url, *targets)
        assert (warm.remote, warm.outputs) == (0, old.outputs), "a worker still has the old compiler"
        shutil.copy(compiler, machine.root / "usr/bin/old-g++")
        machine.install(str(compiler), '#!/bin/sh\nexec /usr/bin/old-g++ "$@" -fno-ident\n')
    for witness in witnesses:
        await until_missed(client, witness)

    invocation = str(uuid.uuid4())
    new = await project.build(node.url, f"--invocation_id={invocation}", *targets)
    assert new.remote == old.remote and new.outputs != old.outputs
    again = await project.build(node.url, *targets)
    assert (again.remote, again.outputs) == (0, new.outputs)
    assert (await project.build(node.url, "--noremote_accept_cached", *targets)).outputs == new.outputs

    async def says_why() -> bool:
        said = await run(node.binary, "why", invocation, f"--server={node.url}", env=node.environment, code=None)
        return f"actions ran because {compiler} changed on the workers" in said.stdout

    await wait_until("`why` names the compiler", says_why, 60)


@pytest.mark.tools("registry", "small-image")
@pytest.mark.warns("tag_unconfirmed")
async def test_results_follow_a_tag_and_the_default_image(cluster: Cluster, work: Path) -> None:
    cluster.environment |= {"BBB_TEST_TAG_SPEEDUP": "300"}
    with running_registry(work / "registry") as registry:

        def push(name: str, version: str) -> str:
            (work / "version").write_text(version)
            return "docker://" + registry.push(name, "-C", CLIENTS / "small-image", ".", "-C", work, "version")

        tag = push("tools:stable", "old")
        node = await cluster.add_node(1, f"--allowed_images={registry.address}", f"--default_image={push('default:1', 'old')}")
        client = cluster.client(node)
        in_default = script("cat /version")
        in_tag = Action("cat /version >out", outputs=["out"], platform={"container-image": tag})
        for action in (in_default, in_tag):
            assert [await output(client, action) for _ in range(2)] == [("old", False), ("old", True)]

        push("tools:stable", "new")
        await until_missed(client, in_tag)
        assert await output(client, in_tag) == ("new", False)
        assert await output(client, in_default) == ("old", True)

        await node.stop()
        node.flags[-1] = f"--default_image={push('default:2', 'new')}"
        await node.start()
        client = cluster.client(node)
        await until_missed(client, in_default)
        assert await output(client, in_default) == ("new", False)

    async def is_unconfirmed() -> bool:
        assert await output(client, in_tag) == ("new", True), "the last known image counts while the registry is down"
        return "Failed to confirm a tag" in node.log()

    await wait_until("the node has missed the registry", is_unconfirmed, 60)
