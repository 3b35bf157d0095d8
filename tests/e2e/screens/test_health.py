"""The overview blames a node only for its own problems, and names a lost one at once."""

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


@pytest.mark.warns("NODE_IS_LOST")
async def test_a_lost_node_is_named_as_soon_as_the_status_names_it(site: Site) -> None:
    site.nodes[0].kill()

    async def is_lost() -> bool:
        return b"n0 was lost" in (await site.nodes[1].get("/status"))[1]

    await wait_until("the status names the lost node", is_lost, 60)
    for path in ("/nodes", "/"):
        await site.tab.open(path)
        assert "the cluster has lost n0" in " ".join(await site.tab.texts(".conclusions"))
    assert "Add more nodes" not in await site.tab.texts("summary")
    await site.tab.inspect("overview")
