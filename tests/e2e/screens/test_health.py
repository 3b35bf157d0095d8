"""The overview blames a node only for its own problems."""

import pytest

from lab.call_pages import page
from lab.tasks import wait_until

from .site import Site


@pytest.mark.warns("token")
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
