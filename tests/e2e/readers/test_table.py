"""Each reader gets what table.txt says."""

import json
import re
from pathlib import Path
from urllib.parse import quote

from lab.tasks import wait_for

from .builds import Workspace
from .site import Headers, Site

LINES = [line.split() for line in (Path(__file__).parent / "table.txt").read_text().splitlines() if line[:1].isupper()]
READERS = LINES[0][1:-1]


def readers(site: Site, build: str) -> dict[str, Headers]:
    ended = site.sign_in(site.secret)
    site.sign_out(ended)
    sessions = {name: site.sign_in(site.token(f"{name}/a")) for name in ("metrics", "partner", "dev", "admin")}
    return {"nobody": {}, "ended": ended, "guest": site.guest(site.share(build)), **sessions}


def example(site: Site, build: str, pattern: str) -> str:
    """Fills the placeholders of a route."""
    if "{" not in pattern:
        return pattern
    rows = f"actions JOIN tests USING (invocation, target) WHERE invocation = '{build}' AND target = '//:tells'"
    [[action, log]] = site.sql(f"SELECT action, log FROM {rows} LIMIT 1")
    digest = action if re.match("/a/|.*/actions/", pattern) else log
    if pattern.startswith("/tree/"):
        digest = site.json(f"/a/sha256/{action}.json")["action"]["input_root"]
    hash_, size = digest.split("/")
    return pattern.format(id=build, other=build, group="job-7", name="first", function="sha256", hash=hash_, size=size)


def test_routes(site: Site, failed: str) -> None:
    everybody, wrong = readers(site, failed), []
    # The sign-out comes last, because it ends the sessions.
    for method, pattern, *cells in sorted((line for line in LINES[1:] if line[0] != "TABLE"), key=lambda line: line[1] == "/logout"):
        path, parameters = example(site, failed, pattern), "".join(cells[len(READERS) :]).format(id=failed)
        for reader, expected in zip(READERS, cells[: len(READERS)], strict=True):
            request = (f"{path}?{parameters}", None) if method == "GET" else (path, parameters)
            answer = site.ask(request[0], everybody[reader], request[1], site.nodes[1])
            if str(answer.status) != expected:
                wrong.append(f"{method} {pattern}: {reader} gets {answer.status}, and not {expected}")
            if reader not in ("guest", "dev", "admin") and failed not in request[0] and failed in answer.text:
                wrong.append(f"{method} {pattern}: {reader} learns of the build")
    assert not wrong, "\n".join(wrong)


def test_tables(site: Site, workspace: Workspace, failed: str) -> None:
    workspace.build("build", "//:fails", "--remote_instance_name=partner", code=1, token=site.token("partner/builder"))
    everybody = readers(site, failed)
    wait_for("a node has recorded itself", lambda: site.sql("SELECT 1 FROM nodes LIMIT 1"), 180)
    for _, table, *cells in (line for line in LINES[1:] if line[0] == "TABLE"):
        for reader, expected in zip(READERS, cells, strict=True):
            query = f"SELECT DISTINCT {'instance' if expected == 'own' else 1} FROM {table}"
            before = site.sql(query)
            answer = site.ask(f"/data.json?q={quote(query)}", everybody[reader])
            if expected.isdigit():
                assert answer.status == int(expected), (table, reader)
                continue
            result = json.loads(answer.body)["answer"]
            visible = {"all": before, "own": [row for row in before if row == ["partner"]], "none": []}[expected]
            assert result["rows"] == visible or expected == "all" and result["rows"] == site.sql(query), (table, reader)
            assert any("empty for you" in note for note in result["notes"]) == (expected == "none"), (table, reader)
            listed = [it["name"] for it in site.json("/data/tables.json", everybody[reader])["tables"]]
            assert (table in ["builds", *listed]) == (expected != "none"), (table, reader)
    assert site.sql("SELECT DISTINCT instance FROM actions ORDER BY 1") == [[""], ["partner"]]
    assert site.sql("SELECT DISTINCT identity FROM audit WHERE event = 'signed_out' AND identity LIKE 'header%'") == [["header:required"]]
    # The index's own tables describe the rows of `audit` too.
    for source in ("parts", "main.Day_Files", "part_sources", "parts NATURAL JOIN (SELECT 'audit' AS of_table)"):
        path = f"/data.json?q={quote(f'SELECT count(*) FROM {source}')}"
        assert [site.ask(path, everybody[reader]).status for reader in ("partner", "dev", "admin")] == [400, 400, 200], source


def test_a_session_opens_the_status_and_no_other_route_for_operators(site: Site, failed: str) -> None:
    everybody = readers(site, failed)
    for path in ("/status", "/status.json", "/cluster"):
        assert [site.ask(path, everybody[reader]).status for reader in READERS] == [401, 401, 403, 401, 403, 200, 200], path
        assert site.ask(path, site.sign_in(site.secret)).status == 200
    for path in ("/metrics", "/access/tokens"):
        assert site.ask(path, everybody["admin"]).status == 401
