"""Looking at builds and actions, and forgetting them."""

import re
import sys
import uuid

import pytest

from lab.loopback import CHECKOUT
from lab.manual import Block
from lab.reference.deployment import Deployment
from lab.tasks import wait_for

from .claims import release, runs
from .machine import Machine
from .output import command_and_sample, link_in, shows

pytestmark = [release, pytest.mark.usefixtures("site")]
RECORDED = "--build_metadata=USER=dev1 --build_metadata=BRANCH_NAME=main"

LONG_LOGS = """
load(":script.bzl", "script_test")
script_test(name = "test", script = "seq 300000; echo API_TOKEN=made-up-4242; false")
genrule(name = "fails", outs = ["none"], cmd = "seq 300000; false")
genrule(name = "warns", outs = ["empty"], cmd = "echo careful >&2; touch $@")
"""
SCRIPT_TEST = """
script_test = rule(lambda ctx: ctx.actions.write(ctx.outputs.executable, ctx.attr.script), attrs = {"script": attr.string()}, test = True)
"""


def recorded_build(machine: Machine) -> str:
    """Returns its id."""
    invocation = str(uuid.uuid4())
    machine.build(RECORDED, f"--invocation_id={invocation}")
    wait_for("the build is recorded", lambda: machine.query(f"SELECT 1 FROM builds WHERE invocation = '{invocation}' AND wall_us > 0"))
    return invocation


@runs("docs/how-to/find-cache-misses.md#find-out-why-actions-ran", "console")
@runs("docs/how-to/monitor.md#the-log", "log_line")
def test_why(machine: Machine, site: Deployment, console: Block, log_line: Block) -> None:
    machine.append("lib/BUILD", 'load("@rules_cc//cc:defs.bzl", "cc_library")\ncc_library(name = "net", srcs = ["net.c", "config.h"])')
    machine.append("lib/net.c", '#include "config.h"\nint retries = RETRIES;\n')
    for retries, invocation in ((3, "fdf2d6f6"), (5, "4f960fc0")):
        (machine.folder / "lib/config.h").write_text(f"#pragma once\n#define RETRIES {retries}\n")
        machine.run(f"bazel build //lib:net {RECORDED} --invocation_id={invocation}-0000-4000-8000-000000000000")
    # The stand-in for rules_cc has other outputs, and so another size of the action.
    command, sample = command_and_sample(console.take({"_objs/net/net.pic.d": "…", "144": "…"}))
    machine.repeat(command, until="2 actions ran because")
    assert shows(machine.run(command), sample)
    line = log_line.take({"10.0.0.7": "127.0.0.1…", "144": "…", "node-2": "…"})
    assert shows(site.logged("INFO.*Action ended.*4f960fc0.*CppCompile.*")[0], re.sub(r"_ms=\d+", "_ms=…", line))


@runs("docs/how-to/post-reports.md", "report", "weekly")
@runs("docs/how-to/query-data.md#the-query-box", "query")
def test_reports(machine: Machine, report: Block, weekly: Block, query: Block) -> None:
    machine.environment |= {"INVOCATION_ID": recorded_build(machine), "GITHUB_STEP_SUMMARY": "summary.md"}
    machine.run(report.take())
    assert "//:table" in machine.read("summary.md")
    assert "builds" in machine.run(weekly.take()).lower()
    assert re.fullmatch(r'"started","user_name","wall_us"\n"\d{4}-\S+Z","dev1",\d+\n', machine.run(query.take()))


def test_report_and_log_need_no_build_id(machine: Machine) -> None:
    machine.append("long/BUILD", LONG_LOGS)
    machine.append("long/script.bzl", SCRIPT_TEST)
    machine.callback(machine.run, "rm -rf .git")
    machine.run("git init --quiet --initial-branch=fix")
    assert "lists no build of the branch fix" in machine.run("! buildbuildbuild report")
    machine.build()
    report = machine.run("bazel test --keep_going //long:all &>/dev/null || buildbuildbuild report")
    assert re.search(r"latest build of fix is .*\n## Failed", report)
    numbers = "".join(f"{number}\n" for number in range(1, 300_001))
    assert machine.run("buildbuildbuild log //long:test 2>/dev/null").endswith(f"{numbers}API_TOKEN=<redacted>\n")
    assert machine.run("buildbuildbuild log //long:fails 2>/dev/null") == numbers
    assert machine.run("buildbuildbuild log //long:warns 2>/dev/null") == "careful\n"
    assert "No test or action of //long:absent" in machine.run("! buildbuildbuild log //long:absent")

    # This build ends before it has named its machine.
    early = str(uuid.uuid4())
    report = machine.run(f"bazel build //:absent --invocation_id={early} &>/dev/null || buildbuildbuild report")
    assert re.search(rf"latest build of fix is {early}.*\n## Failed", report), report

    # The builds of another branch are not this one's, whether they name their branch or not.
    machine.run("git switch --quiet --create other")
    named = link_in(machine.build("--build_metadata=GIT_BRANCH=fix"))
    assert "lists no build of the branch other" in machine.run("! buildbuildbuild report")
    assert named.rpartition("/")[2] in machine.run("git switch --quiet --create fix && buildbuildbuild report")


@runs("docs/how-to/forget.md", "forget")
def test_forget(machine: Machine, forget: Block) -> None:
    deleted, kept = recorded_build(machine), recorded_build(machine)
    machine.run(forget.take({"ID": deleted, "NAME": "dev1"}))
    assert machine.query("SELECT invocation, user_name FROM builds") == [[kept, "<forgotten>"]]


@runs("docs/how-to/debug-an-action.md#run-it-on-your-machine", "replay")
def test_replay(machine: Machine, site: Deployment, replay: Block) -> None:
    machine.build()
    machine.environment["TMPDIR"] = str(machine.folder)
    machine.run(replay.take({"HASH/SIZE": site.logged('Action ended.* action="(.*?)"')[1]}))
    (table,) = machine.folder.rglob("table.inc")
    assert table.read_text().startswith("2,\n3,\n5,\n")


@pytest.mark.node_flags("--drain_timeout=1s")
@runs("docs/how-to/debug-an-action.md#follow-its-output", "follow")
def test_live_log(machine: Machine, follow: Block) -> None:
    machine.environment["PYTHONPATH"] = f"{CHECKOUT}/tests:{CHECKOUT}/tests/e2e"
    action = machine.spawn(f"'{sys.executable}' -Bm manual.log_name 'echo so far; sleep infinity'")
    machine.spawn(follow.take({"NAME": action.expect(r"log: (\S+)\n")[1]})).expect("so far")


@runs("docs/how-to/monitor.md#prometheus-and-grafana", "settings", "create")
def test_prometheus(machine: Machine, site: Deployment, settings: Block, create: Block) -> None:
    machine.add_tools("prometheus/usr/bin")
    machine.copy("monitoring")
    machine.run(f'cp "$BBB_TLS_CERTIFICATE" . && {create.take()}')
    targets = {f"node{number}:1234": f"127.0.0.1:{node.port}" for number, node in enumerate(site.fronts, 1)}
    machine.append("prometheus.yml", settings.take(targets))
    machine.append("prometheus.yml", "global: {scrape_interval: 2s}\n")
    machine.spawn("prometheus --config.file=prometheus.yml --storage.tsdb.path=data").expect("Server is ready")
    machine.repeat("promtool query instant http://127.0.0.1:9090 'sum(up)'", until="=> 2")
    assert '"alerting"' in machine.run("curl -sS http://127.0.0.1:9090/api/v1/rules")
