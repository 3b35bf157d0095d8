"""Each call is a build of its own, and `report` and `log` show the job's latest."""

import json
import signal
from pathlib import Path

import pytest

from lab.call_pages import command, ended_calls, id_of, page
from lab.cluster import Cluster
from lab.machine import add_bazel
from lab.node import Node
from lab.processes import bind, run
from lab.runners import OWN_FAILURE, Checkout, show_bazel
from lab.settings import BINARY, TRIAL

WORKSPACE = {
    "MODULE.bazel": "",
    ".gitignore": "/bazel-*\n",
    "BUILD": '[genrule(name = it, outs = [it + ".txt"], cmd = "echo said by %s; %s >$@" % (it, it)) for it in ["true", "false"]]\n',
}


async def verdict(checkout: Checkout) -> str:
    return (await command(checkout, "report")).stdout.split(":")[0].removeprefix("## ")


async def test_each_call_is_listed_with_its_own_caller_and_verdict(cluster: Cluster, policy: Path, work: Path) -> None:
    policy.write_text(policy.read_text().replace('["execute", "run", "events"]', '["execute", "run"]'))
    node = await cluster.add_node(1, f"--policy={policy}")
    checkout = Checkout(work / "checkout", node.url)
    checkout.git("remote", "add", "origin", "git@example.com:acme/app.git")
    ids = []
    # Bazel's exit codes for an interrupt and for a lost cache entry mean nothing here.
    for token, job, code in [("bbb_dev", "1", 0), ("bbb_bob", "2", 8), ("bbb_dev", "1", 39), ("bbb_dev", "1", 0)]:
        checkout.environment |= {"BBB_TOKEN": token, "BBB_JOB": job}
        ids.append(id_of(await checkout.shell(f"exit {code}", code=code)))
    calls = await ended_calls(node, 4)
    assert [(it["id"], it["identity"], it["status"], it["exit_code"]) for it in calls] == [
        (ids[0], "token:dev/1", "passed", 0),
        (ids[1], "token:dev/bob", "failed", 8),
        (ids[2], "token:dev/1", "failed", 39),
        (ids[3], "token:dev/1", "passed", 0),
    ]
    assert calls[0]["group"] == calls[2]["group"] != calls[1]["group"]
    origin = {"command": "sh", "pattern": "-ec 'exit 8'", "user": "ann", "repo": "https://example.com/acme/app", "branch": "main"}
    assert origin.items() <= calls[1].items() and calls[1]["commit"] == checkout.git("rev-parse", "HEAD")
    assert len(json.loads(await page(node, "/i.json"))["builds"]) == 4
    assert "Passed" in await page(node, f"/i/{ids[0]}") and "The exit code is 8" in await page(node, f"/i/{ids[1]}")


async def test_report_shows_the_latest_call_of_its_own_job(node: Node, checkout: Checkout, work: Path) -> None:
    other = Checkout(work / "other", node.url)
    for each in (checkout, other):
        each.git("remote", "add", "origin", "short:app")
        each.git("config", "url.https://example.com/acme/.insteadOf", "short:")
    await checkout.run("true")
    assert await verdict(checkout) == "Passed"
    failed = await checkout.shell("echo error: no such thing >&2; exit 3", code=3)
    await other.run("true")
    report = (await command(checkout, "report")).stdout
    assert report.startswith("## Failed") and id_of(failed) in report and "```text\nerror: no such thing" in report, report
    assert await verdict(other) == "Passed"
    # A later step of a CI job may have another clone.
    checkout.environment["BBB_JOB"] = other.environment["BBB_JOB"] = "shared"
    await checkout.run("false", code=1)
    assert await verdict(other) == "Failed"
    other.environment["BBB_JOB"] = "without-a-call"
    report = (await command(other, "report")).stdout
    note = "**No call of yours was found in this job. The verdict below is of another job or identity.**"
    assert report.startswith(f"{note}\n\n## Failed"), report


async def test_report_shows_no_call_of_another_commit_but_that_of_its_ci_job(checkout: Checkout) -> None:
    await checkout.run("true")
    checkout.commit()
    assert "lists no build" in (await command(checkout, "report", code=1)).stderr
    checkout.environment["BBB_JOB"] = "commits-its-result"
    await checkout.run("false", code=1)
    checkout.commit()
    assert await verdict(checkout) == "Failed"


@pytest.mark.tools("bazel")
@pytest.mark.parametrize("is_ci", [True, False], ids=["named", "unnamed"])
async def test_report_shows_no_build_of_another_commit(node: Node, work: Path, is_ci: bool) -> None:
    add_bazel(work)
    checkout = Checkout(work / "checkout", node.url, WORKSPACE)
    names = ["--build_metadata=BRANCH_NAME=main", f"--build_metadata=COMMIT_SHA={checkout.git('rev-parse', 'HEAD')}"] if is_ci else []
    await run("bazel", "build", f"--bes_backend={node.url}", *names, "//:true", cwd=checkout.folder)
    del checkout.environment["USER"]
    assert await verdict(checkout) == "Passed"
    checkout.commit()
    report = await command(checkout, "report", code=1)
    assert "lists no build" in report.stderr and not report.stdout


async def test_log_prints_the_whole_output_of_a_call_to_its_caller(cluster: Cluster, policy: Path, work: Path) -> None:
    policy.write_text(policy.read_text().replace('["execute", "run", "events"]', '["execute", "run", "pages"]'))
    node = await cluster.add_node(1, f"--policy={policy}")
    checkout = Checkout(work / "checkout", node.url)
    checkout.environment["BBB_TOKEN"] = "bbb_dev"
    # The first call has the line of its cold start.
    await checkout.run("true")
    silent = id_of(await checkout.run("true"))
    call = await checkout.shell("seq 300000; echo the error >&2; exit 1", code=1)
    for words in ([], [id_of(call)], [f"http://127.0.0.1:{node.port}/i/{id_of(call)}"]):
        assert (await command(checkout, "log", *words)).stdout == f"==> stdout <==\n{call.stdout}==> stderr <==\nthe error\n"
    assert (await command(checkout, "log", silent)).stdout == ""
    checkout.environment["BBB_TOKEN"] = "bbb_bob"
    refused = await command(checkout, "log", id_of(call), code=1)
    assert "Only the caller" in refused.stderr and not refused.stdout


@pytest.mark.tools("bazel")
async def test_a_bazel_in_a_runner_uploads_no_local_result(cluster: Cluster, work: Path, gates: Path) -> None:
    show_bazel(gates)
    bind(gates / "bin", "/usr/local/bin")
    node = await cluster.add_node(1, f"--sandbox_folder={gates}")
    checkout = Checkout(work / "checkout", node.url, WORKSPACE)

    async def is_uploaded(*flags: str) -> bool:
        build = f"bazel build --strategy=Genrule=local {' '.join(flags)} //:true"
        return "remote cache hit" in (await checkout.shell(f"{build}; bazel clean; {build}; bazel clean")).stderr

    assert not await is_uploaded()
    checkout.write({".bazelrc": "build --remote_upload_local_results\nbuild:ci --remote_upload_local_results=true\n"})
    assert not await is_uploaded("--config=ci")
    assert await is_uploaded("--remote_upload_local_results")


@pytest.mark.parametrize("program", [BINARY, TRIAL / "bbb"], ids=["node", "bbb"])
async def test_report_fails_after_an_invalid_command_line_of_run(checkout: Checkout, program: Path) -> None:
    async def typed(*words: str, code: int) -> None:
        await run(program, *words, code=code, cwd=checkout.folder, env=checkout.environment)

    await checkout.run("true")
    await typed("run", "--help", code=0)
    await typed("report", "--wiat=0s", code=2)
    assert await verdict(checkout) == "Passed"
    await typed("run", "--timout=5m", "--", "true", code=2)
    report = (await command(checkout, "report")).stdout
    assert report.startswith("## Failed") and "exited with 2: `its command line is invalid`" in report, report


async def test_report_never_passes_after_a_failure_of_ours_or_an_interrupt(node: Node, checkout: Checkout) -> None:
    await checkout.run("true")
    await checkout.run("--secret=UNSET", "true", code=OWN_FAILURE)
    report = (await command(checkout, "report")).stdout
    assert report.startswith("## Failed: `run -- true`") and "UNSET" in report, report
    assert "name a server with --server" in (await command(checkout, "log", node.url, "//:any", code=1)).stderr
    assert "has not started" in (await command(checkout, "log", "//:any", code=1)).stderr

    await checkout.run("--output=absent", "true", code=OWN_FAILURE)
    report = (await command(checkout, "report")).stdout
    assert report.startswith("## Failed: `run -- true`") and "--output=absent" in report, report

    with checkout.started("sh", "-c", "echo begun; sleep 4321") as call:
        await call.line()
        assert (await command(checkout, "report", "--wait=0s")).stdout.startswith("## Running")
        call.process.send_signal(signal.SIGINT)
        assert (await call.end()).code == 130
    assert await verdict(checkout) == "Cancelled"
    assert [it["status"] for it in await ended_calls(node, 3)] == ["passed", "failed", "cancelled"]


@pytest.mark.tools("bazel")
async def test_a_call_stands_for_the_builds_of_its_command(cluster: Cluster, work: Path, gates: Path) -> None:
    show_bazel(gates)
    bind(gates / "bin", "/usr/local/bin")
    node = await cluster.add_node(1, f"--sandbox_folder={gates}")
    checkout = Checkout(work / "checkout", node.url, WORKSPACE)
    await checkout.run("bazel", "build", "//:true")
    assert await verdict(checkout) == "Passed"

    call = await checkout.shell("bazel build //:true; echo error: not deployed; exit 4", code=4)
    assert "Starting local Bazel server" not in call.stderr and "discarding analysis cache" not in call.stderr
    report = (await command(checkout, "report")).stdout
    assert report.startswith("## Failed") and "Passed" not in report and "```text\nerror: not deployed" in report, report

    call = await checkout.shell("bazel build //:false || bazel info; bazel build //:true; exit 1", code=1)
    report = (await command(checkout, "report")).stdout
    assert report.startswith("## Failed") and "### [`//:false`]" in report and "said by false" in report, report
    assert (await command(checkout, "log", "//:false")).stdout == "said by false\n"
    builds = json.loads(await page(node, f"/i/{id_of(call)}.json"))["builds"]
    assert [(it["pattern"], it["status"]) for it in builds] == [("//:true", "passed"), ("//:false", "failed")]

    for typo in ("--tset", "--config=nope"):
        await checkout.run("bazel", "build", "//:true")
        await checkout.run("bazel", "build", typo, code=2)
        report = (await command(checkout, "report")).stdout
        assert report.startswith("## Failed") and "ERROR" in report, report


@pytest.mark.tools("bazel")
async def test_report_finds_a_later_plain_build_where_the_name_of_the_host_does_not_resolve(node: Node, work: Path) -> None:
    add_bazel(work)
    (work / "hosts").write_text("127.0.0.1 localhost\n")
    (work / "nsswitch.conf").write_text("hosts: files\n")
    for name in ("hosts", "nsswitch.conf"):
        bind(work / name, f"/etc/{name}")
    checkout = Checkout(work / "checkout", node.url, WORKSPACE)
    await checkout.run("true")
    await run("bazel", "build", f"--bes_backend={node.url}", "//:false", code=1, cwd=checkout.folder)
    del checkout.environment["USER"]
    report = await command(checkout, "report")
    assert "on unknown" in report.stderr and report.stdout.startswith("## Failed: `bazel build //:false`"), report.output
