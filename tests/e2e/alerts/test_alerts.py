"""A test sees that a message was not repeated by waiting for a later one, which has a wait at least as long."""

# mypy: allow-untyped-decorators

import json
import re
import threading
from collections.abc import Collection, Iterator, Sequence
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from lab.buckets import Folder
from lab.cluster import Cluster
from lab.loopback import HOST
from lab.node import Node
from lab.processes import Finished, run
from lab.tasks import wait_until

SECRET = "hunter2"
# A warning is posted after 10 s, and a lost node is reported for 2 minutes.
SPEEDUP = 30
TIMEOUT_S = 90


class Hook(ThreadingHTTPServer):
    """Stands in for Slack."""

    def __init__(self) -> None:
        super().__init__((HOST, 0), Handler)
        self.status = 200
        self.refusals = 0
        self.texts: list[str] = []

    def summary(self) -> list[str]:
        """The first line of each message, without the cluster's name."""
        return [text.splitlines()[0].partition("] ")[2] for text in self.texts]

    async def gets(self, *lines: str) -> None:
        """These are the next messages."""
        await wait_until(f"the hook has {lines}", lambda: len(self.texts) >= len(lines), TIMEOUT_S)
        assert self.summary() == list(lines)


class Handler(BaseHTTPRequestHandler):
    server: Hook

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        assert (self.path, self.headers["Content-Type"], list(body)) == (f"/{SECRET}", "application/json", ["text"])
        status = self.server.status
        if status == 200:
            self.server.texts.append(body["text"])
        else:
            self.server.refusals += 1
        self.send_response(status)
        self.end_headers()
        self.wfile.write(self.path.encode())


@pytest.fixture
def hook(cluster: Cluster) -> Iterator[Hook]:
    with Hook() as hook:
        threading.Thread(target=hook.serve_forever, daemon=True).start()
        cluster.flags += [f"--webhook=http://{HOST}:{hook.server_port}/{SECRET}", "--loglevel=debug"]
        yield hook
        hook.shutdown()
    assert [node for node in cluster.nodes if SECRET in node.log()] == []


@pytest.fixture(autouse=True)
def short_waits(cluster: Cluster) -> None:
    # The folder of each node is its current one, and holds its roster.
    cluster.environment |= {"BBB_TEST_ALERT_SPEEDUP": str(SPEEDUP), "BBB_TEST_ROSTER": "roster"}


async def add_nodes(cluster: Cluster, count: int) -> list[Node]:
    return await cluster.add_nodes(*[0] * count, prelude='cd "$HOME"')


def deploy(number: int, nodes: Collection[Node], skipped: Collection[Node] = (), workers: Sequence[str] = ()) -> None:
    names = [*(node.name for node in [*nodes, *skipped]), *workers]
    skips = {node.name for node in skipped}
    machines = [{"host": f"<{name}>", "name": name, "is_worker": name in workers, "is_skipped": name in skips} for name in names]
    for node in nodes:
        (node.folder / "new").write_text(json.dumps({"deploy": number, "machines": machines}))
        (node.folder / "new").rename(node.folder / "roster")


async def status(node: Node, flag: str, code: int) -> Finished:
    return await run(node.binary, "status", flag, f"--server={node.url}", code=code, env=node.environment)


async def report(nodes: Collection[Node], **expected: list[str]) -> None:
    """Waits until each node has exactly these findings, with these names."""
    for node in nodes:

        async def has_them(node: Node = node) -> bool:
            return {finding["kind"]: finding["nodes"] for finding in (await node.cluster_page())["findings"]} == expected

        await wait_until(f"{node} reports {expected}", has_them, TIMEOUT_S)
        await status(node, "--check", code=1 if expected else 0)
        assert (await node.get("/healthz"))[0] == 200


@pytest.mark.warns("machine_behind", "machine_unlisted")
async def test_every_node_names_the_machines_that_differ_from_the_newest_roster(cluster: Cluster, tmp_path: Path) -> None:
    (tmp_path / "policy.toml").write_text('[[rule]]\ntoken = "w"\nrights = ["work"]')
    cluster.flags += [f"--policy={tmp_path}/policy.toml", "--required_header=x-build-key=administrator"]
    cluster.environment["BBB_TOKEN"] = "administrator"
    nodes = a, b, c = [cluster.new_node(0, prelude='cd "$HOME"') for _ in range(3)]
    for node in nodes:
        node.headers["x-build-key"] = "administrator"
    await cluster.start(nodes)
    deploy(1, nodes, workers=["w0"])
    await report(nodes, machine_missing=["w0"])
    token = await run(a.binary, "token", "create", "w", f"--server={a.url}", env=a.environment)
    await cluster.add_external_worker(b.port, 1, token.stdout.strip())
    await report(nodes)
    deploy(2, [b, c], skipped=[a])
    await report(nodes, machine_behind=[a.name])
    deploy(3, [b, c])
    await report(nodes, machine_unlisted=[a.name])
    deploy(4, nodes)
    await report(nodes)
    await a.stop()
    await report([b, c], machine_missing=[a.name])


async def test_without_a_roster_only_a_regular_node_that_died_is_missing(cluster: Cluster) -> None:
    first, dying, stopping = await add_nodes(cluster, 3)
    preemptible = await cluster.add_node(0, "--preemptible")
    await stopping.stop()
    preemptible.kill()
    await wait_until("both are gone", lambda: first.log().count("Member l") == 2, TIMEOUT_S)
    dying.kill()
    await report([first], machine_missing=[dying.name])
    assert f"lost {dying.name}".encode() in (await first.get("/"))[1]
    await cluster.start([dying])
    await report([first, dying])


async def test_a_refused_node_is_a_finding_on_both_sides(cluster: Cluster, tmp_path: Path) -> None:
    [first] = await add_nodes(cluster, 1)
    other = cluster.new_node(0, [f"--bucket={tmp_path}"])
    await other.start([first])
    for node in (first, other):
        await report([node], node_refused=[node.name])
        assert "has another bucket" in (await status(node, "--check", code=1)).stdout
    await other.stop()
    await report([first])


async def test_each_finding_is_posted_once_across_failovers_and_restarts(cluster: Cluster, hook: Hook) -> None:
    nodes = leader, second, third = await add_nodes(cluster, 3)
    deploy(1, nodes, workers=["w"])
    expected = ["WARNING (machine_missing): The cluster has lost w"]
    await hook.gets(*expected)
    assert re.search(r"\nThe worker on &lt;w&gt; is not connected\.\nFix: Start the machine", hook.texts[0])

    await wait_until("the others know", lambda: all((node.cache / "webhook_posts").exists() for node in nodes), TIMEOUT_S)
    leader.kill()
    expected.append(f"WARNING (machine_missing): The cluster has lost {leader}")
    await hook.gets(*expected)

    await cluster.start([leader])
    expected.append(f"NO LONGER REPORTED (machine_missing): The cluster has lost {leader}")
    await hook.gets(*expected)

    for node in (second, third, leader):
        await node.stop()
        await cluster.start([node])
    await cluster.stop_all()
    deploy(2, nodes)
    await cluster.start(nodes)
    await hook.gets(*expected, "NO LONGER REPORTED (machine_missing): The cluster has lost w")


@pytest.mark.warns("webhook_failed")
async def test_a_failing_bucket_is_posted_once_the_hook_works_again(cluster: Cluster, hook: Hook, folder_bucket: Folder) -> None:
    first, _ = await add_nodes(cluster, 2)
    assert "accepted" in (await status(first, "--test_webhook", code=0)).stdout
    await hook.gets("TEST: The cluster's findings will appear here.")
    hook.texts.clear()
    hook.status = 404
    refusal = (await status(first, "--test_webhook", code=1)).stderr
    assert "404" in refusal and SECRET not in refusal
    assert SECRET not in Path(f"/proc/{first.pid}/cmdline").read_text()

    await run("mount", "-t", "tmpfs", "-o", "ro", "empty", folder_bucket.path)
    await wait_until("the poster has tried three times", lambda: hook.refusals > 3, TIMEOUT_S)
    assert first.log().count("Failed to post a finding") == 1
    hook.status = 200
    await wait_until("the hook has the finding", lambda: hook.texts, TIMEOUT_S)
    await run("umount", "--lazy", folder_bucket.path)
    await wait_until("the hook has its end", lambda: "NO LONGER REPORTED (bucket_failing)" in hook.texts[-1], TIMEOUT_S)
    assert [line.partition(":")[0] for line in hook.summary()] == ["CRITICAL (bucket_failing)", "NO LONGER REPORTED (bucket_failing)"]
