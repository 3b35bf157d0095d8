"""The files and the secrets of a call stay with its caller."""

import hashlib
import json
import re
from pathlib import Path
from urllib.parse import quote

import grpc
import pytest

from lab import loopback
from lab.call_pages import command, ended_calls, id_of, page
from lab.cluster import Cluster
from lab.node import Node
from lab.processes import bind, run
from lab.protos import operations, operations_services, reapi
from lab.runners import OWN_FAILURE, Checkout, show_bazel
from lab.settings import BINARY
from lab.tasks import wait_until

NOTES = "what nobody has committed"
SECRET = "plum-orchard-in-the-rain"


async def pages_about(node: Node, builds: list[str], token: str) -> dict[str, str]:
    """All tables, the cluster's pages, and each page of a build, action or file that these lead to."""
    tables = json.loads(await page(node, "/data/tables.json", token))["tables"]
    pending = {f"/data.json?q={quote('SELECT * FROM ' + table['name'])}" for table in tables}
    pending |= {f"{path}{form}" for path in ("/index", "/queue", "/nodes", "/i") for form in ("", ".json")} | {"/status.json"}
    tabs = ("", "/log", "/actions", "/timing", "/timeline", "/cache", "/files", "/details", "/tests", "/targets")
    pending |= {f"/i/{build}{tab}{form}" for build in builds for tab in tabs for form in ("", ".json")}
    pending |= {path for build in builds for path in (f"/i/{build}.md", f"/i/{build}/log/raw", f"/why?q={build}")}
    found: dict[str, str] = {}
    while pending:
        path = pending.pop()
        found[path] = text = await page(node, path, token)
        links = {link.replace("&amp;", "&") for link in re.findall(r'href="(/(?:a|tree|blob|raw|i/[\w-]+/(?:files|test))\b[^"#]*)', text)}
        digests = re.findall(r"\b([0-9a-f]{64})/(\d+)", text)
        links |= {f"/{kind}/sha256/{hash_}/{size}" for hash_, size in digests for kind in ("a", "tree", "raw")}
        pending |= links - found.keys()
    return found


def with_text(pages: dict[str, str], text: str) -> list[str]:
    return [path for path, content in pages.items() if text in content]


async def has_rows(node: Node, build: str) -> bool:
    query = f"SELECT 1 FROM actions WHERE invocation = '{build}'"
    return bool(json.loads(await page(node, f"/data.json?q={quote(query)}"))["answer"]["rows"])


async def test_nothing_leads_another_identity_to_the_files_or_the_output(cluster: Cluster, policy: Path, work: Path) -> None:
    policy.write_text(policy.read_text().replace('["execute", "run", "events"]', '["execute", "run", "pages"]'))
    node = await cluster.add_node(1, f"--policy={policy}")
    checkout = Checkout(work / "checkout", node.url)
    checkout.environment["BBB_TOKEN"] = "bbb_dev"
    checkout.write({"notes": NOTES})
    failed = id_of(await checkout.shell("cat notes; cp notes out; exit 1", "--output=out", code=1))
    await ended_calls(node, 1)
    await wait_until("the call has its row", lambda: has_rows(node, failed), 120)
    stub = operations_services.OperationsStub(cluster.client(node).channel)

    request = operations.ListOperationsRequest
    with checkout.started("sh", "-c", "cat notes; echo; sleep 4321") as call:
        await call.line()
        own, of_admin = [(await stub.ListOperations(request(), metadata=[("x-build-key", it)])).operations for it in ("bbb_dev", "bbb_ci")]
        assert len(own) == len(of_admin) == 2
        # Not even the token of a next page names one.
        assert await stub.ListOperations(request(page_size=1), metadata=[("x-build-key", "bbb_bob")]) == operations.ListOperationsResponse()
        for operation in own:
            with pytest.raises(grpc.aio.AioRpcError, match="NOT_FOUND"):
                await stub.GetOperation(operations.GetOperationRequest(name=operation.name), metadata=[("x-build-key", "bbb_bob")])
        [running] = json.loads(await page(node, "/index.json"))["calls"]
        pages = await pages_about(node, [failed, running["id"]], "bbb_bob")
    actions = [reapi.ExecuteOperationMetadata.FromString(it.metadata.value).action_digest.hash for it in own]
    output = hashlib.sha256(NOTES.encode()).hexdigest()
    for private in [NOTES, output, "logstreams/", *actions, *(it.name[-20:] for it in own)]:
        assert not with_text(pages, private), private
    assert with_text(pages, "This action is private")

    share_link = json.loads(await page(node, f"/share/{failed}.json", "bbb_dev"))["url"]
    assert NOTES not in await page(node, share_link[share_link.index("/i/") :])
    for token, sees_output in [("bbb_dev", True), ("bbb_ci", True), ("bbb_bob", False), (None, False)]:
        for path in (f"/i/{failed}", f"/i/{failed}.md", f"/i/{failed}/files/{output}/raw"):
            assert (NOTES in await page(node, path, token)) == sees_output, (token, path)


async def test_without_a_policy_a_reader_does_not_see_the_output(cluster: Cluster, work: Path) -> None:
    node = cluster.new_node(1, ["--required_header=x-build-key=may-do-everything", "--read_only_header=x-build-key=may-only-look"])
    node.headers["x-build-key"] = "may-do-everything"
    await cluster.start([node])
    checkout = Checkout(work / "checkout", node.url, {"notes": NOTES})
    checkout.environment["BBB_TOKEN"] = "may-do-everything"
    await checkout.shell("cat notes; exit 1", code=1)
    assert NOTES in (await command(checkout, "report")).stdout
    checkout.environment["BBB_TOKEN"] = "may-only-look"
    report = (await command(checkout, "report")).stdout
    assert report.startswith("## Failed") and NOTES not in report


@pytest.mark.tools("bazel")
@pytest.mark.parametrize(("strategy", "is_external"), [("remote", False), ("local", True)])
async def test_a_secret_that_bazel_gets_is_on_no_page(
    cluster: Cluster, policy: Path, work: Path, gates: Path, strategy: str, is_external: bool
) -> None:
    show_bazel(gates)
    bind(gates / "bin", "/usr/local/bin")
    shown = f"--sandbox_folder={gates}"
    node = await cluster.add_node(0 if is_external else 1, f"--policy={policy}", shown)
    if is_external:
        await cluster.add_external_worker(node.port, 1, "bbb_worker", [shown])
    build = """
load("@rules_shell//shell:sh_test.bzl", "sh_test")
sh_test(name = "tells", srcs = ["tells.sh"])
genrule(name = "fails", outs = ["never"], cmd = "echo error: saw $$FRUIT; false")
genrule(name = "keeps", outs = ["kept"], cmd = "echo $$FRUIT >$@")
"""
    module = 'bazel_dep(name = "rules_shell")\n'
    script = '#!/bin/sh\necho "the test saw $FRUIT and $1"; exit 1\n'
    checkout = Checkout(work / "checkout", node.url, {"MODULE.bazel": module, "BUILD": build, "tells.sh": script})
    (checkout.folder / "tells.sh").chmod(0o755)
    # No rule takes this name or this value for a secret.
    checkout.environment |= {"BBB_TOKEN": "bbb_ci", "FRUIT": SECRET}
    flags = f"--spawn_strategy={strategy} --keep_going --test_output=errors --test_env=FRUIT --action_env=FRUIT --test_arg=$FRUIT"
    unchanged = 'grep -q "saw $FRUIT" "$(bazel info bazel-testlogs)/tells/test.log"'
    script = f"bazel test {flags} --build_metadata=NOTE=$FRUIT //:tells //:fails || {unchanged}; exit 7"
    call = id_of(await checkout.shell(script, "--secret=FRUIT", code=7))

    report = (await command(checkout, "report")).stdout
    assert "the test saw *** and ***" in report and "error: saw ***" in report, report
    assert "the test saw *** and ***" in (await command(checkout, "log", "//:tells")).stdout
    assert (await command(checkout, "log", "//:fails")).stdout == "error: saw ***\n"
    [build_id] = [it["id"] for it in json.loads(await page(node, f"/i/{call}.json"))["builds"]]
    pages = await pages_about(node, [call, build_id], "bbb_ci")
    assert not with_text(pages, SECRET)
    assert any(path.startswith(f"/i/{build_id}/files/") and "/raw" in path for path in with_text(pages, "the test saw ***"))

    await checkout.shell(f"bazel build {flags} //:keeps; cp $(bazel info bazel-bin)/kept out", "--secret=FRUIT", "--output=out")
    assert (checkout.folder / "out").read_text() == f"{SECRET}\n"


async def test_files_go_only_to_a_server_that_the_user_has_chosen(cluster: Cluster, policy: Path, work: Path) -> None:
    ours = await cluster.add_node(1, f"--policy={policy}")
    other = await cluster.add_lone_node(1, f"--bucket={work}/other-bucket")
    checkout = Checkout(work / "checkout", ours.url, {"MODULE.bazel": ""})
    # A small file is no blob of its own.
    notes = NOTES * 1000
    checkout.write({"notes": notes})
    admin = checkout.environment | {"BBB_TOKEN": "bbb_ci"}
    invitation = (await run(BINARY, "token", "create", "dev/ann", "--invitation", env=admin)).stdout.strip()
    del checkout.environment["BBB_SERVER"]

    async def refusal(line: str) -> str:
        checkout.write({".bazelrc": f"{line}={other.url}\n"})
        return (await checkout.run("true", code=OWN_FAILURE)).stderr

    for line in ("build:upstream --remote_executor", "build --remote_cache", "build --bes_backend"):
        assert "your files are not sent" in await refusal(line)
    await command(checkout, "login", invitation)
    assert f"your invitation is for {ours.url}" in await refusal("build --remote_executor")
    checkout.write({".bazelrc": f"build:upstream --remote_cache={other.url}\n"})
    assert f"{loopback.HOST}:{ours.port}/i/" in (await checkout.run("true")).stderr
    assert "You are token:dev/ann" in (await command(checkout, "whoami")).stdout
    blob = f"/raw/sha256/{hashlib.sha256(notes.encode()).hexdigest()}/{len(notes)}"
    assert (await other.get(blob))[0] == 404

    await command(checkout, "logout")
    checkout.write({".bazelrc": f"build --remote_executor={other.url}\n"})
    await checkout.run("true")
    assert (await other.get(blob))[0] == 200
