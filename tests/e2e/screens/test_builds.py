"""The pages of Bazel's builds blame the right target, and lead to the right attempt."""

import asyncio
import re
import shutil
import uuid
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from lab.machine import add_bazel
from lab.processes import run
from lab.tasks import wait_until

from .site import Site

pytestmark = pytest.mark.tools("bazel")

TARGETS = """
step(name = "a_user", command = "echo", deps = [":broken"])
step(name = "z_user", command = "echo", deps = [":broken"])
[script_test(name = it, script = '[ -z "$CRASH" ] || kill -SEGV $$') for it in ["crash_test", "new_test"]]
script_test(name = "random_test", script = "echo drew $(od -An -N8 -tx8 /dev/urandom)")
script_test(name = "retried_test", script = '''
if [ -e "$GATES/second" ]; then until [ -e "$GATES/end" ]; do sleep 0.1; done; exit; fi
until [ -e "$GATES/second" ]; do sleep 0.1; done
exit 7
''')
"""
STATE = ".heading .meta"


async def bazel_of(site: Site, identity: str = "ci/main") -> Callable[..., Awaitable[str]]:
    """A function that runs Bazel, and returns the id of the build."""
    if not (site.folder / "project").exists():
        add_bazel(site.folder)
    project = shutil.copytree(Path(__file__).parents[1] / "events/project", site.folder / "project", dirs_exist_ok=True)
    (project / "BUILD").write_text((project / "BUILD").read_text() + TARGETS)
    key, url = f"x-build-key={await site.token(identity)}", site.nodes[0].url
    flags = [f"--remote_executor={url}", f"--bes_backend={url}", f"--remote_header={key}", f"--bes_header={key}"]

    async def bazel(*words: str, code: int = 0, build: str = "") -> str:
        build = build or str(uuid.uuid4())
        await run("bazel", *words, *flags, f"--invocation_id={build}", code=code, cwd=project)
        return build

    return bazel


async def test_failures_are_blamed_on_their_targets(site: Site) -> None:
    tab, bazel = site.tab, await bazel_of(site)
    # Bazel reports whichever target has first needed the failed action.
    blamed = set()
    for targets in (["//:a_user", "//:broken", "//:z_user"], ["//:a_user"]):
        broken = await bazel("build", *targets, code=1)
        await tab.shows("^Failed", STATE, reopen=f"/i/{broken}/targets")
        rows = await tab.rows("Targets")
        assert "//:broken" not in targets or re.match("//:broken Compile .* Failed ", rows[0]), rows
        blamed |= {row for row in rows if "_user" in row and "Skipped" not in row}
        await tab.inspect(f"targets-{len(targets)}")
    assert blamed and all("It needs //:broken, which has failed Dependency failed" in row for row in blamed), blamed
    await tab.shows(r"\bFailed\b", '[aria-label="Builds"]', reopen="/t?label=//:broken&view=builds")

    passed = await bazel("test", "//:crash_test")
    crashed = await bazel("test", "//:crash_test", "//:new_test", "--test_env=CRASH=yes", code=3)
    await tab.shows("^Failed", STATE, reopen=f"/i/{crashed[:8]}")
    await tab.follow("a:text-is('Compare')")
    await tab.submit("Id or link of a build", passed[:8])
    await tab.shows("^Newly failing 2 .* //:crash_test Passed Failed //:new_test absent Failed$", "section:has(h2:text('Newly failing'))")
    await tab.shows("^//:crash_test and 1 other target fail in the second build, and passed or had no result in the first", ".conclusions")
    await tab.inspect("comparison")

    [action, *_] = (await site.json(f"/i/{crashed}/actions.json"))["actions"]["items"]
    await tab.open(f"/search?q={action['digest'][:8]}")
    await tab.shows(action["digest"][:64])
    assert action["digest"][:64] in await site.command("why", action["digest"][:8])

    await bazel("clean")
    cached = await bazel("test", "//:crash_test")
    await tab.shows("Action cache hits 100%", reopen=f"/i/{cached}")
    for _ in ("to the build's cache", "to its actions"):
        await tab.follow("a:text-is('100%')")
    await tab.shows(r"actions?: \d+ cached\.$", ".conclusions")
    await tab.inspect("actions")


async def test_a_running_test_runs_and_each_attempt_has_its_own_link(site: Site, gates: Path) -> None:
    tab, bazel, build = site.tab, await bazel_of(site), str(uuid.uuid4())
    running = asyncio.ensure_future(bazel("test", "//:retried_test", "--flaky_test_attempts=2", f"--test_env=GATES={gates}", build=build))
    await tab.shows("//:retried_test Running", '[aria-label="Tests"]', reopen=f"/i/{build}/tests")
    await tab.inspect("tests")
    await tab.follow("td.main a")
    await tab.shows("^Running", ".toolbar .meta")
    assert "not run" not in " ".join(await tab.texts("main"))
    await tab.inspect("test")
    [first] = await tab.links('[aria-label="Actions in progress"] td.main a')

    (gates / "second").touch()
    await tab.shows(r"1 failed, 1 running", ".conclusions", reopen=f"/i/{build}/actions")
    [failed] = await tab.links("td.main:has([title=Failed]) > a")
    [second] = await tab.links("td.main:has([title=Running]) > a")
    assert len({link.split("?")[0] for link in (first, failed, second)}) == 1, "the attempts are of one action"
    for state in ("Running", "Executed"):
        for link in (first, failed):
            await tab.open(link)
            assert (await tab.texts(f"{STATE} .status")) == ["Failed"]
        await tab.open(second)
        assert (await tab.texts(f"{STATE} .status")) == [state]
        (gates / "end").touch()
        await tab.shows("^Executed", STATE)
    await running


async def test_a_reused_id_keeps_each_attempt_and_takes_no_action_of_another_identity(site: Site) -> None:
    tab, dev, pull = site.tab, await bazel_of(site, "dev/dan"), await bazel_of(site, "pr/7")
    build = await dev("test", "//:crash_test")
    first = (await site.json(f"/i/{build}.json"))["build"]["start_ms"]

    async def repeat(bazel: Callable[..., Awaitable[str]], *words: str, code: int = 0) -> None:
        await run("bazel", "shutdown", cwd=site.folder / "project")
        await bazel(*words, build=build, code=code)

    async def has_all_time() -> bool:
        attempts = [(await site.json(f"/i/{it}.json"))["build"]["actions"] for it in (f"{build}~{first}", build)]
        users = (await site.json("/status.json"))["last_hour"]["users"]
        slot_us = (await site.json("/cost.json"))["total"]["slot_us"]
        # Each attempt runs the test, and then writes its report.
        return [it["executed"] for it in attempts] == [2, 2] and [(it["builds"], it["exec_us"]) for it in users] == [(2, slot_us)]

    await repeat(dev, "test", "//:crash_test", "--test_env=AGAIN=yes")
    await wait_until("the status has the time of both attempts", has_all_time, 30)
    assert (await site.json(f"/i/{build[:8]}~{first}.json"))["build"]["start_ms"] == first

    # Bazel exits with 38 if its build events are refused.
    await repeat(pull, "test", "//:new_test", code=38)
    await tab.shows("Executed", '[aria-label="Actions"]', reopen="/t?label=//:new_test&view=actions")
    after = await site.json(f"/i/{build}/actions.json")
    assert [it["target"] for it in after["actions"]["items"]] == ["//:crash_test"] * 2
    assert (after["build"]["identity"], after["build"]["actions"]["executed"]) == ("token:dev/dan", 2)


@pytest.mark.warns("NODE_IS_LOST")
async def test_an_action_links_to_its_node_until_that_is_lost(site: Site) -> None:
    tab, bazel = site.tab, await bazel_of(site)
    build = await bazel("test", "//:crash_test")
    await tab.shows("//:crash_test", "td.main > a", reopen=f"/i/{build}/actions")
    [action, *_] = await tab.links("td.main > a")
    await tab.open(action)
    [link] = await tab.links('main a[href^="/nodes/"]')
    lost, left = site.nodes if link == "/nodes/n0" else reversed(site.nodes)
    lost.kill()

    async def has_no_link() -> bool:
        status, body = await left.get(action)
        return status == 200 and b"Worker" in body and link.encode() not in body

    await wait_until("the page names the node without a link", has_no_link, 60)
