"""The overview blames a node only for its own problems, and names a lost one at once."""

import re

import pytest

from lab.call_pages import page
from lab.tasks import wait_until

from .site import Site


@pytest.mark.warns("token_expiring")
async def test_an_expired_token_says_nothing_about_the_nodes(site: Site) -> None:
    token = await site.token("ci/old", "--expires_in=1s")

    async def is_reported_by_both() -> bool:
        for node in site.nodes:
            await page(node, "/i.json", token)
        findings = (await site.json("/status.json"))["findings"]
        return any(it["kind"] == "token_expiring" and len(it["nodes"]) == 2 and "has expired" in it["cause"] for it in findings)

    await wait_until("both nodes report the token", is_reported_by_both, 120)
    for path in ("/", "/nodes"):
        await site.tab.shows("^Both nodes are healthy", ".conclusions", reopen=path)
        await site.tab.shows("ci/old .* has expired")
    await site.tab.inspect("nodes")
    assert "New health finding" in site.nodes[0].log() and "task{" not in site.nodes[0].log()


@pytest.mark.warns("NODE_IS_LOST")
async def test_a_lost_node_is_named_as_soon_as_the_status_names_it(site: Site) -> None:
    assert re.search(r"\nNodes +NAME +ROLE .*\n +n0 +leader +1 +\S+ +ok +-\n +n1 +member +1 ", await site.command("status"))
    await site.tab.select("h1")
    await site.tab.shows("paused while text is selected", "#connection")
    site.nodes[0].kill()
    await site.tab.unselect()
    await site.tab.shows("has lost n0", ".conclusions")
    await site.tab.shows("^$", "#connection")

    async def is_lost() -> bool:
        return b"n0 was lost" in (await site.nodes[1].get("/status"))[1]

    await wait_until("the status names the lost node", is_lost, 60)
    for path in ("/nodes", "/"):
        await site.tab.open(path)
        assert "the cluster has lost n0" in " ".join(await site.tab.texts(".conclusions"))
    assert "Add more nodes" not in await site.tab.texts("summary")
    await site.tab.inspect("overview")
    assert re.search(r"\n +n1 +leader .*\n +n0 +- +- +- +lost +-\n", await site.command("status"))
    assert (await site.tab.rows("Nodes"))[0].startswith("n0 Lost")
    await site.tab.follow('a[href="/nodes/n0"]')
    await site.tab.shows("^Lost", ".heading .meta")
    await site.tab.inspect("lost-node")
    await site.tab.shows("Start the machine or its service, and read its log. This machine does not answer")
