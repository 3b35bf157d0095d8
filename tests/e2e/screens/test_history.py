"""A history with calls and scopes: each number opens its own rows, and each cause is the true one."""

import re

import pytest

from lab.call_pages import id_of
from lab.tasks import wait_until

from .site import Site
from .test_builds import bazel_of

pytestmark = pytest.mark.tools("bazel")


async def test_a_number_opens_as_many_rows(site: Site) -> None:
    tab, pull = site.tab, await bazel_of(site, "pr/app")
    await pull("test", "//:passing_test")
    bazel, checkout = await bazel_of(site), await site.checkout("dev/ann")
    green = await bazel("test", "//:crash_test", "//:passing_test")
    await bazel("test", "//:passing_test")
    await bazel("build", "//:broken", code=1)
    for code in (0, 1, 1):
        id_of(await checkout.shell(f"sleep 0.3; exit {code}", code=code))
    red = await bazel("test", "//:crash_test", "--test_env=CRASH=yes", "--runs_per_test=3", code=3)
    await tab.shows("Failed runs 3", ".figures", reopen="/tests")
    await tab.shows("Builds 5", ".figures", reopen="/trends")

    figures = {
        "/": {"Builds, last hour": 5, "Calls, last hour": 3},
        "/trends": {"Builds": 5},
        "/tests": {"Tests": 2, "Failed runs": 3},
        "/tests?q=CRASH": {"Tests": 1, "Runs": 4, "Cached results": 0},
    }
    for path, expected in figures.items():
        for label, number in expected.items():
            await tab.shows(f"{label} {number}\\b", ".figures", reopen=path)
            await tab.follow(f".figures > :has(> :text-is('{label}')) a")
            assert len(await tab.texts("tbody tr")) == number, (path, label)
    for path in ("/", "/trends"):
        await tab.open(path)
        await tab.follow(".figures a:has-text('failed')")
        assert len(await tab.rows("Builds")) == 2, path
    await tab.inspect("failed-builds")
    for by in ("command", "user", "role"):
        await tab.open(f"/trends?by={by}")
        numbers = "td:nth-child(2) > a[href^='/i']"
        groups = list(zip(await tab.texts(numbers), await tab.links(numbers), strict=True))
        assert sum(int(shown) for shown, _ in groups) == 5
        for shown, link in groups:
            await tab.open(link)
            assert len(await tab.rows("Builds")) == int(shown), link
    for typed, rows in [("run", 3), ("test //:passing_test", 2), ("test", 4)]:
        await tab.open("/i")
        await tab.submit("Command", typed)
        assert len(await tab.rows("Builds")) == rows, typed

    await tab.open("/data")
    await tab.follow("main form button")
    assert {row.split()[0] for row in await tab.texts("tbody tr")} == {"TestRunner", "Compile"}
    assert (await site.json(f"/i/{red}.json"))["next_steps"]["last_green"]["id"] == green


async def test_a_miss_is_explained_by_what_the_build_could_have_got(site: Site) -> None:
    async def causes(build: str) -> list[tuple[str, str]]:
        found: list[tuple[str, str]] = []

        async def is_explained() -> bool:
            rows = await site.json(f"/data.json?q=SELECT+reason,causes+FROM+misses+WHERE+invocation='{build}'")
            found[:] = map(tuple, rows["answer"]["rows"])
            return len(found) == 2

        await wait_until("both misses are explained", is_explained, 120)
        return found

    bazel, pull = await bazel_of(site), await bazel_of(site, "pr/app")
    await bazel("build", "//:app")
    source = site.folder / "project/add.c"
    source.write_text(source.read_text() + "int added(void) { return 1; }\n")
    of_pull = await pull("build", "//:app")
    await bazel("clean")
    of_main = await bazel("build", "//:app")
    for build in (of_pull, of_main):
        assert await causes(build) == [("input", "file changed add.c")] * 2


async def test_an_action_shows_the_output_of_its_own_run(site: Site) -> None:
    bazel, drawn = await bazel_of(site), {}
    for _ in range(2):
        build = await bazel("test", "//:random_test", "--nocache_test_results", "--symlink_prefix=bazel-")
        [drawn[build]] = re.findall("drew .*", (site.folder / "project/bazel-testlogs/random_test/test.log").read_text())
    for build, line in drawn.items():
        await site.tab.shows("TestRunner", reopen=f"/i/{build}/actions")
        shown = ""
        for link in await site.tab.links("td.main a[href^='/a/']"):
            await site.tab.open(link)
            shown += " ".join(await site.tab.texts("pre.term"))
        assert re.findall(r"drew \w+", shown) == [line]
    status = await site.command("status")
    assert re.search(r"mean of \d actions in the last hour: queue", status) and "more slots would help" not in status, status
