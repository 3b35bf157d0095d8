"""Sign-outs, share links and invitations."""

import html
import os
import re
import subprocess
import textwrap
from pathlib import Path
from urllib.parse import urlencode

import pytest

from lab.loopback import HOST
from lab.settings import CLIENTS
from lab.tasks import wait_for

from .builds import Workspace
from .site import Headers, Site, running_site
from .test_secrets import crawl, with_text


def statuses(site: Site, path: str, headers: Headers) -> list[int]:
    return [site.ask(path, headers, node=node).status for node in site.nodes]


def test_in_a_browser(site: Site, failed: str, work: Path) -> None:
    """The screenshots stay in the folder `shots`."""
    variables = {name: f"http://{HOST}:{node.port}" for name, node in zip(("FIRST", "SECOND"), site.nodes, strict=True)}
    variables |= {"ADMIN": site.token("admin/ann"), "DEV": site.token("dev/bob"), "PARTNER": site.token("partner/eve")}
    variables |= {"BUILD": failed, "SHOTS": str(work / "shots"), "BBB_CLIENTS": str(CLIENTS)}
    subprocess.run(["node", Path(__file__).parent / "check.mjs"], env=os.environ | variables, check=True)


def test_a_sign_out_counts_at_once_on_every_node_and_after_a_restart(work: Path) -> None:
    with running_site(work / "nodes/sessions") as site:
        values = [site.secret, site.token("admin/a")]
        ended, others = [site.sign_in(value) for value in values], [site.sign_in(value) for value in values]
        for session in ended:
            assert statuses(site, "/tokens", session) == [200, 200]
            site.sign_out(session)
            assert statuses(site, "/tokens", session) == [401, 401]
        for node in site.nodes:
            site.restart(node)
        for session in ended:
            assert statuses(site, "/tokens", session) == [401, 401]
            assert site.ask("/tokens", session, "name=dev/late").status == 401
        for session in [*others, *map(site.sign_in, values)]:
            assert statuses(site, "/tokens", session) == [200, 200]


def test_without_the_bucket_a_sign_out_says_what_stays(work: Path) -> None:
    with running_site(work / "nodes/outage") as site:
        [tokens] = site.folder.glob("bucket/**/access/v1")
        tokens.rename(tokens.with_name("moved"))
        tokens.touch()
        answer = site.ask("/logout", site.sign_in(site.secret), "")
        assert (answer.status, answer.cookie) == (503, "bbb_session=") and "may stay valid" in answer.text


def test_a_share_link_stays_with_its_build(site: Site, workspace: Workspace) -> None:
    build = workspace.build("test", "//:tells", "--test_env=NOTE=the-first", "--test_output=errors", code=3)
    link = site.share(build)
    guest = site.guest(link)
    workspace.build("test", "//:tells", "--test_env=NOTE=the-second", "--test_output=errors", code=3, build=build)
    pages = crawl(site, guest, [link, f"/i/{build}.md", f"/i/{build}/log/raw", f"/i/{build}/test?label=//:tells"])
    assert {link, f"/i/{build}/log/raw"} <= set(with_text(pages, "the-first")) and not with_text(pages, "the-second")

    start = site.json(f"/i/{build}.json")["build"]["start_ms"]
    assert statuses(site, f"/i/{build}~{start}", guest) == [401, 401]
    assert statuses(site, re.sub(r"share=\d+", f"share={start}", link), {}) == [401, 401]
    assert "the-second" in site.ask(site.share(build), {}).text
    assert site.ask("/share/unknown.json", site.nodes[0].headers).status == 404


def test_the_invitation_of_the_page_holds_the_ca(work: Path) -> None:
    with running_site(work / "nodes/tls", "--tls_names=localhost") as site:
        form = urlencode({"name": "dev/ann", "server": site.admin["BBB_SERVER"]})
        [invitation] = re.findall(r"bbb_\w+@[^<\s]+", html.unescape(site.ask("/tokens", site.sign_in(site.secret), form).text))
        site.run("login", "-", stdin=invitation)
        assert "You are token:dev/ann" in site.run("whoami")
        for pasted in (invitation, "\n".join(textwrap.wrap(invitation, 50))):
            assert statuses(site, "/nodes", site.sign_in(pasted)) == [200, 200]

        # An earlier `init` has written only the nodes' certificate.
        chain, end = site.folder / "init/server.pem", "-----END CERTIFICATE-----\n"
        chain.write_text(chain.read_text().split(end)[0] + end)
        wait_for("the page advises a renewal", lambda: "init --renew" in site.ask("/tokens", site.nodes[0].headers, form).text, 60)
        site.run("init", "--renew", f"--dir={site.folder}/init")
        ca = invitation.rsplit("/", 1)[1]
        wait_for("invitations have the CA again", lambda: ca in site.ask("/tokens", site.nodes[0].headers, form).text, 60)


@pytest.mark.upgrade
def test_cookies_and_links_of_the_last_release(work: Path) -> None:
    with running_site(work / "nodes/mixed") as site:
        new, old = site.nodes
        old.binary = Path(os.environ["BBB_OLD_BINARY"])
        site.restart(old)
        workspace = Workspace(work / "mixed-workspace", site)
        build = workspace.build("test", "//:tells", code=3)
        workspace.bazel.close()
        for node in site.nodes:
            assert statuses(site, site.share(build, node), {}) == [200, 200]
        for maker, ender in (new, old), (old, new):
            for value in site.secret, site.token("admin/a"):
                session = site.sign_in(value, maker)
                assert statuses(site, "/tokens", session) == [200, 200]
                site.sign_out(session, ender)
                wait_for("both nodes refuse the cookie", lambda: statuses(site, "/tokens", session) == [401, 401])  # noqa: B023
