"""The pages say who is signed in and why a sign-in fails, and a rotation ends what the old secrets have begun."""

import asyncio
import hashlib
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

from lab.loopback import HOST
from lab.node import Node

from .site import Site


async def ask(node: Node, method: str, path: str, key: str) -> tuple[int, str]:
    def send() -> tuple[int, str]:
        with closing(HTTPConnection(HOST, node.port)) as connection:
            connection.request(method, path, headers={"x-build-key": key})
            response = connection.getresponse()
            return response.status, response.read().decode()

    return await asyncio.to_thread(send)


async def test_a_visitor_is_named_and_told_of_a_revocation(site: Site) -> None:
    tab = site.tab
    await tab.shows("Signed in as token:dev/reader", "footer")
    invitation = await site.token("dev/ann", "--invitation")
    await site.command("token", "revoke", "dev/ann")
    await tab.sign_in(site.secret)
    await tab.open("/tokens")
    await tab.shows(r"the policy has a rule: .*dev/\*")
    await tab.inspect("tokens")
    await tab.follow("button:text('Sign out')")
    await tab.submit("Token or invitation", invitation)
    await tab.shows("Refused: the token was revoked")


async def test_an_open_section_stays_open_when_others_appear(site: Site, gates: Path) -> None:
    tab, checkout = site.tab, await site.checkout("dev/ann")
    await checkout.run("true")
    await tab.shows("Connect a build", reopen="/")
    await tab.click("summary:text('Connect a build')")
    with checkout.started("sh", "-c", f"until [ -e {gates}/end ]; do sleep 0.1; done") as call:
        await tab.shows("Calls in progress")
        assert await tab.texts("details[open] > summary") == ["Connect a build"]
        (gates / "end").touch()
        await call.end()


async def test_a_rotation_ends_the_old_secret_and_the_sessions_but_no_call(site: Site, gates: Path) -> None:
    first, second = site.nodes
    admin, checkout = await site.token("admin/new"), await site.checkout("dev/ann")
    with checkout.started("sh", "-c", f"echo begun; until [ -e {gates}/end ]; do sleep 0.1; done") as call:
        await call.line()
        _, began = await ask(first, "PUT", f"/access/rotation?revoke={hashlib.sha256(site.secret.encode()).hexdigest()}", admin)
        assert (await ask(second, "PUT", "/access/tokens?name=dev/late", site.secret))[0] == 401
        assert await ask(second, "DELETE", f"/access/rotation?began_ms={began}", admin) == (200, "false")
        assert await site.tab.open("/") == 200
        (gates / "end").touch()
        assert (await call.end()).code == 0
    assert await ask(first, "DELETE", f"/access/rotation?began_ms={began}", admin) == (200, "true")
    assert await site.tab.open("/") == 401
    await site.tab.sign_in(admin)
    await checkout.run("true")
    for node in site.nodes:
        node.headers["x-build-key"] = admin
    assert (await site.json("/status.json"))["findings"] == []
