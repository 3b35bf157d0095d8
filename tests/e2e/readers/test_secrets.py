"""No page or download that a page links to shows a password."""

import html
import os
import re
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import quote
from uuid import uuid4
from xml.etree import ElementTree

from lab.settings import BINARY
from lab.tasks import wait_for

from .builds import MARK, Workspace
from .site import Headers, Site

# The links that only sort, filter or choose a line, of which there are very many.
SAME_CONTENT = re.compile(r"[?&](sort|line|days|period|from|status|outcome|reason|cause|mnemonic|worker|user|tool)=|^/assets/")


def crawl(site: Site, headers: Headers, starts: list[str], below: str = "/") -> dict[str, str]:
    found: dict[str, str] = {}
    pending = set(starts)
    while pending:
        path = pending.pop()
        answer = site.ask(path, headers, node=site.nodes[1])
        assert answer.status < 500, (path, answer)
        found[path] = answer.text
        links = {html.unescape(link) for link in re.findall(r'href="(/[^"#]*)', answer.text)}
        pending |= {link for link in links if link.startswith(below) and not SAME_CONTENT.search(link)} - found.keys()
    return found


def with_text(pages: dict[str, str], text: str) -> list[str]:
    return [path for path, content in pages.items() if text in html.unescape(content)]


def test_a_developer_and_a_guest_find_no_password(site: Site, workspace: Workspace, failed: str) -> None:
    tables = [f"/data.json?q={quote('SELECT * FROM ' + table['name'])}" for table in site.json("/data/tables.json")["tables"]]
    logs = [f"/i/{failed}/log/target?label=//:{name}" for name in ("tells", "fails", "fails_here")]
    starts = [f"/i/{failed}", f"/i/{failed}.md", "/t?label=//:tells", "/tests/flaky", *logs, *tables]
    of_developer = crawl(site, site.sign_in(site.token("dev/reader")), starts)
    of_guest = crawl(site, site.guest(site.share(failed)), [f"/i/{failed}"])
    for pages in (of_developer, of_guest):
        assert not with_text(pages, MARK)
        for printed in ("cannot connect with", "refused", "dumped", "remote saw", "local saw", "flaked with", "kept"):
            assert any(re.search(r"/files/\w+/raw", path) for path in with_text(pages, f"{printed} <redacted>")), printed
    for start, printed in [("/raw/", "remote saw"), ("/blob/", "cannot connect with"), ("/blob/", "kept"), ("/raw/", "flaked with")]:
        assert any(path.startswith(start) for path in with_text(of_developer, f"{printed} <redacted>")), (start, printed)

    [report] = {of_guest[path] for path in with_text(of_guest, "refused <redacted>") if "/raw" in path}
    assert [it.get("message") for it in ElementTree.fromstring(report).iter("failure")] == ["refused <redacted>"]
    assert with_text(of_guest, "kept <redacted> token=abc123456")
    assert (workspace.folder / "bazel-bin/kept.txt").read_text() == f"kept {MARK}-2 token=abc123456\n"
    assert f"with {MARK}&1" in (workspace.folder / "bazel-testlogs/tells/test.log").read_text()


def test_a_diff_masks_the_secrets_of_both_actions(site: Site, workspace: Workspace) -> None:
    for age in ("old", "new"):
        build = workspace.build("test", "//:prints", f"--test_env=DB_PASSWORD={age}-{MARK}", code=0)
    actions = site.sql(f"SELECT DISTINCT action FROM actions WHERE invocation = '{build}' AND mnemonic = 'TestRunner'")
    starts = [f"/a/sha256/{action}/why{ending}" for [action] in actions for ending in ("", ".json")]
    pages = crawl(site, site.nodes[0].headers, [*starts, f"/why?q={build}"], "/blob/")
    assert not with_text(pages, MARK)
    assert {starts[0], starts[2]} & set(with_text(pages, "- printed <redacted>"))
    assert len({path.split("/")[3] for path in with_text(pages, "printed <redacted>") if path.startswith("/blob/")}) == 2
    assert f"/why?q={build}" in with_text(pages, "+ printed <redacted>")


def test_an_output_of_a_passing_build_is_masked(site: Site, workspace: Workspace) -> None:
    build = workspace.build("build", "//:keeps", f"--action_env=API_TOKEN={MARK}-3", code=0)
    [file] = [it for it in site.json(f"/i/{build}/files.json")["files"]["items"] if it["name"] == "kept.txt"]
    assert site.ask(file["download"], site.nodes[0].headers).text == "kept <redacted> token=abc123456\n"


def test_each_output_is_masked_also_if_it_was_up_to_date(site: Site, workspace: Workspace) -> None:
    for target, executes in [("//:group", True), ("//:pair", False)]:
        build = workspace.build("build", target, f"--action_env=API_TOKEN={MARK}-5", code=0)
        assert bool(site.sql(f"SELECT action FROM actions WHERE invocation = '{build}' AND target = '//:pair'")) == executes
        readers = (site.nodes[0].headers, site.guest(site.share(build)))
        pages, of_guest = (crawl(site, headers, [f"/i/{build}/files"], f"/i/{build}/files") for headers in readers)
        assert not with_text(pages, MARK) and not with_text(of_guest, MARK)
        shown = [path for path in with_text(pages, "paired <redacted>") if path.endswith("b.txt")]
        warned = with_text(pages, "can still contain a secret")
        assert any("/raw" in path for path in shown) and set(shown) & set(warned) and f"/i/{build}/files" in warned, shown
        assert {path for path in shown if ".json" not in path} <= set(with_text(of_guest, "A share link leaves this output out"))


def test_a_guest_gets_nothing_that_cannot_be_masked(site: Site, workspace: Workspace) -> None:
    for target, note in [("//:tells_here", "leaves this output out"), ("//:tells", "leaves out archives")]:
        build = workspace.build("test", target, "--zip_undeclared_test_outputs", code=3)
        starts = [f"/i/{build}{page}" for page in ("", ".md", ".json", f"/test.json?label={target}", f"/log/target?label={target}")]
        of_developer, of_guest = (crawl(site, it, starts, f"/i/{build}") for it in (site.nodes[0].headers, site.guest(site.share(build))))
        archives = [path for path in of_developer if "/raw" in path and path.endswith(".zip")]
        assert archives and all(of_developer[path].startswith("PK") and note in of_guest[path] for path in archives)
        assert not with_text(of_guest, MARK)
        assert (f"/i/{build}" in with_text(of_guest, "cannot connect with <redacted>")) == (target == "//:tells")


def test_a_call_masks_its_secret_variables(site: Site, work: Path) -> None:
    folder, variables = work / "call", {**site.admin, "HOME": str(site.folder), "PATH": os.environ["PATH"]}
    subprocess.run(["git", "init", "-q", folder], check=True)
    words = ["run", f"--env=MY_PASSWORD={MARK}-4", "--", "sh", "-c", "echo called with $MY_PASSWORD; exit 3"]
    done = subprocess.run([BINARY, *words], env=variables, cwd=folder, capture_output=True, text=True)
    assert (done.returncode, done.stdout) == (3, "called with ***\n"), done
    call = re.findall(r"/i/[\w-]+", done.stderr)[0]
    wait_for("the call has ended", lambda: "exit code is 3" in site.ask(call, site.nodes[0].headers, node=site.nodes[1]).text, 60)
    pages = crawl(site, site.nodes[0].headers, [call, f"{call}.md", f"{call}.json"], call)
    assert not with_text(pages, MARK)
    masked = with_text(pages, "called with ***")
    assert {call, f"{call}.md"} <= set(masked) and any("/raw" in path for path in masked)


def test_a_log_is_not_shown_before_its_secrets_are_known(site: Site, workspace: Workspace) -> None:
    build, seen = str(uuid4()), set()
    paths = [f"/i/{build}", f"/i/{build}/test?label=//:tells", f"/i/{build}/log/target?label=//:tells"]
    with ThreadPoolExecutor() as pool:
        running = pool.submit(workspace.build, "test", "//:tells", f"--test_env=DB_PASSWORD=other-{MARK}", code=3, build=build)
        while not running.done():
            for path in paths:
                text = html.unescape(site.ask(path, site.nodes[0].headers).text)
                seen |= set(re.findall(r"cannot connect with (<\w+>|\S+)", text))
    running.result()
    assert seen == {"<redacted>"}
