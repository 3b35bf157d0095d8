"""Calls of `run` stand apart from actions, and pages count them as `status` and the metrics do."""

import re
from contextlib import ExitStack
from pathlib import Path

import pytest

from lab.call_pages import id_of
from lab.runners import OWN_FAILURE, show_bazel
from lab.tasks import wait_until

from .site import Site

CALLS = '.table[aria-label="Calls in progress"]'


async def test_calls_in_progress_are_counted_linked_and_keep_the_focus(site: Site, gates: Path) -> None:
    tab = site.tab
    checkout = await site.checkout("ci/main")
    checkout.environment["SECRET"] = "hunter2-hunter2"
    with ExitStack() as stack:
        # Each worker has two places for one caller, so the last call waits.
        calls = []
        for number in range(5):
            checkout.environment["BBB_JOB"] = f"job-{number}"
            script = f"echo begun; until [ -e {gates}/{number} ]; do sleep 0.1; done"
            calls.append(stack.enter_context(checkout.started("--secret=SECRET", "sh", "-c", script)))
            if number < 4:
                await calls[-1].line()
        await tab.shows("0 of 2 slots are busy, 4 calls are running, 1 call is queued, and no action is queued", reopen="/")
        await tab.shows(r"Running actions 0 .* Running calls 4 1 queued", ".figures")
        await tab.shows(r"(run -- sh -c .*){5}", CALLS)
        await tab.inspect("overview")
        work = {"executing": 4, "queued": 1, "running_calls": 4, "queued_calls": 1, "slots": 2, "busy_slots": 0}
        assert (await site.json("/status.json"))["work"] == work
        assert "0 actions on workers with 2 slots, 0 queued; 4 calls running, 1 queued" in await site.command("status")
        series = ['bbb_calls{state="running"}', 'bbb_calls{state="queued"}', 'bbb_slots{pool="",state="busy"}']
        assert [await site.metric(it) for it in series] == [4, 1, 0]

        await tab.open("/nodes/n0")
        assert len(await tab.rows("Calls in progress")) == 2
        await tab.inspect("node")
        await tab.open("/queue")
        await tab.inspect("queue")
        rows, links = await tab.rows("Calls in progress"), await tab.links(f"{CALLS} td.main a")
        assert ["Running on" in row for row in rows] == [True] * 4 + [False] and "Waits for a place" in rows[4], rows
        assert all("token:ci/main" in row and "hunter2" not in row for row in rows), rows
        assert await tab.rows("Actions in progress") == []
        for link, state in zip(links, ["Running"] * 4 + ["Queued Waits for a place"], strict=True):
            assert await tab.open(link) == 200
            await tab.shows(f"^{state}", ".heading .meta")
        await tab.inspect("queued-call")
        [job] = await tab.links('a[href^="/g/"]')
        await tab.open(job)
        await tab.shows("^Queued", ".heading .meta")
        assert (await site.json(f"{job}.json"))["builds"][0]["duration_ms"] > 0
        for path in ("/", "/i"):
            await tab.open(path)
            assert await tab.links('[aria-label="Builds"] td.main:has([title=Queued]) > a') == links[4:]
            assert await tab.links('[aria-label="Builds"] a[href$="/timing"]') == []
        await tab.open(f"{links[0]}/timing")
        assert "Command" in await tab.texts("h2"), "a call has only its overview"
        assert (await site.json(f"{links[0]}/timing.json"))["conclusions"] == []

        await tab.open("/queue")
        await tab.focus(f'a[href="{links[1]}"]')
        for number, focused in [(0, links[1]), (1, "Calls in progress")]:
            (gates / str(number)).touch()

            async def is_gone(link: str = links[number]) -> bool:
                return link not in await tab.links(f"{CALLS} a")

            await wait_until("the call has left the page", is_gone, 60)
            assert await tab.focused() == focused
        for number, call in enumerate(calls):
            (gates / str(number)).touch()
            assert (await call.end()).code == 0
    await tab.shows("^The default pool kept calls waiting for more than 1 s", ".conclusions", reopen="/capacity?wait=1s")
    await tab.inspect("capacity")


async def test_ended_calls_have_their_verdicts_and_are_no_actions(site: Site) -> None:
    tab = site.tab
    ann, pull = await site.checkout("dev/ann"), await site.checkout("pr/7")
    pull.git("switch", "--quiet", "-c", "topic")
    passed = id_of(await ann.shell("head -c 3000000 /dev/zero >big; sleep 1"))
    failed = id_of(await pull.run("--output=absent", "echo", "all", "is", "well", code=OWN_FAILURE))

    await tab.shows("^Passed", ".heading .meta", reopen=f"/i/{passed[:8]}")
    await tab.open(f"/i/{failed}")
    await tab.shows("^Failed", ".heading .meta")
    await tab.shows("The command exited with 0, but run failed afterwards")
    assert "all is well" not in " ".join(await tab.texts(".failure")), "the output is the caller's"
    await tab.inspect("call")
    assert (await site.command("report", failed[:8])).startswith("## Failed")
    await tab.shows("Calls, last hour 2 Builds, last hour 0 0 failed .* of 0 actions", ".figures", reopen="/")
    hour = (await site.json("/status.json"))["last_hour"]
    assert (hour["builds"], hour["calls"], hour["cache_misses"], hour["executed"]) == (0, 2, 0, 0)
    assert [(await node.cluster_page())["action_cache"]["misses"] for node in site.nodes] == [0, 0]

    await tab.open("/i")
    await tab.inspect("builds")
    assert re.match("run -- echo all is well .*token:pr/7 topic ", (await tab.rows("Builds"))[0])
    filters = {"Identity": ["token:pr/7", "pr/7", "7"], "User": ["pr/7"], "Branch": ["topic"], "Command": ["echo all", "run -- echo"]}
    for label, value in [(label, value) for label, values in filters.items() for value in values]:
        await tab.open("/i")
        await tab.submit(label, value)
        assert await tab.links("td.main > a") == [f"/i/{failed}"], label

    await tab.shows(r"token:dev/ann n\d (Idle|Held for its job) .*? [\d.]+ \w*B [23]\.\d MiB", '[aria-label="Runners"]', reopen="/nodes")
    await tab.inspect("nodes")
    await tab.shows(r"default 2 .* [1-9][\d.]* s", '[aria-label="Calls of run"]', reopen="/capacity")
    assert (await site.json("/capacity.json"))["pools"] == []
    await tab.inspect("capacity")
    for by, name in [("target", "Calls of run"), ("mnemonic", "Calls of run"), ("user", "ann")]:
        cost = await site.json(f"/cost.json?by={by}")
        assert cost["total"]["slot_us"] == 0 and cost["total"]["call_us"] >= 10**6
        assert {it["name"]: it["call_us"] for it in cost["groups"] if it["call_us"]} == {name: cost["total"]["call_us"]}
    await tab.open("/cost")
    assert [row for row in await tab.rows("By target") if not row.startswith("Calls of run")] == []
    await tab.inspect("cost")
    assert (await site.json("/cache.json"))["total"]["misses"] == 0

    assert passed in await site.command("forget", f"--build={passed[:8]}")


async def test_a_call_that_timed_out_has_the_exit_code_of_run_and_its_time_in_the_status(site: Site) -> None:
    checkout = await site.checkout("ci/main")
    del checkout.environment["USER"]
    call = id_of(await checkout.run("--timeout=2s", "sleep", "30", code=124))
    await site.tab.shows("interrupted at its timeout.* Exit code 124 · TIMEOUT", reopen=f"/i/{call}")

    async def has_the_time() -> bool:
        return bool(re.search(r"token:ci/main: 1 call, calls ran for \d", await site.command("status")))

    await wait_until("the status has the call's identity and time", has_the_time, 30)
    [user] = (await site.json("/status.json"))["last_hour"]["users"]
    assert user["call_us"] == (await site.json("/cost.json"))["total"]["call_us"] >= 2 * 10**6
    assert [it["name"] for it in (await site.json("/cost.json?by=user"))["groups"] if it["call_us"]] == ["token:ci/main"]


async def test_a_call_shows_its_output_while_it_runs_and_all_of_it_afterwards(site: Site, gates: Path) -> None:
    tab, checkout = site.tab, await site.checkout("dev/ann")
    await tab.open("/i?command=run")
    checkout.environment["SECRET"] = "hunter2-hunter2"
    with checkout.started("--secret=SECRET", "sh", "-c", f"seq 100; echo $SECRET; until [ -e {gates}/end ]; do sleep 0.1; done") as call:
        await call.line()
        await tab.shows("run -- sh", '[aria-label="Builds"]')
        [path] = await tab.links("td.main > a")
        await tab.open(path)
        await tab.shows("^Running", ".heading .meta")
        assert await tab.texts("h2:text('stdout')") == [], "the output is the caller's"
        await tab.sign_in(checkout.environment["BBB_TOKEN"])
        await tab.open(path)
        await tab.shows(r"stdout 1 2 3 .* 100 \*\*\* ")
        await tab.inspect("running-call")
        (gates / "end").touch()
        assert (await call.end()).code == 0
    await tab.shows("stdout The last 25 lines Whole output 77 78 ")
    await tab.inspect("ended-call")
    await tab.follow("a:text('Whole output')")
    await tab.shows(r"\b1 .*\b2 .*\b100\b")


@pytest.mark.tools("bazel")
async def test_a_call_is_not_counted_as_a_build_but_its_bazel_is(site: Site, gates: Path) -> None:
    show_bazel(gates)
    files = {"MODULE.bazel": "", ".gitignore": "/bazel-*\n", "BUILD": 'genrule(name = "a", outs = ["a.txt"], cmd = "echo >$@")\n'}
    checkout = await site.checkout("dev/ann", files)
    call = id_of(await checkout.shell(f"{gates}/bin/bazel build //:a; exit 1", code=1))
    await site.tab.shows(f"build //:a Started by the call {call[:8]}", reopen="/")
    await site.tab.shows("Calls, last hour 1 Builds, last hour 1 0 failed .* of 1 action", ".figures")
    await site.tab.inspect("overview")
    hour = (await site.json("/status.json"))["last_hour"]
    assert (hour["builds"], hour["cache_misses"], [it["builds"] for it in hour["users"]]) == (1, 1, [1])
    for path in ("/capacity", "/cost"):
        await site.tab.open(path)
        await site.tab.inspect(path[1:])
    assert [(it["name"], it["actions"]) for it in (await site.json("/capacity.json"))["pools"]] == [("", 1)]
