"""What other machines get, with a token and without."""

# mypy: allow-untyped-decorators

import asyncio
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab import loopback
from lab.bazel import Bazel
from lab.loopback import CHECKOUT
from lab.network import Host
from lab.node import Node
from lab.processes import mount_tmpfs, run
from lab.tasks import wait_until

from .machines import INVITE, Machines, command

UNAUTHENTICATED = "16"
TOOL_ENTRIES = [f"/{folder}/{'a' * 64}" for folder in ("ac", "cas", "ccache", "sccache", "gradle", "v8/artifacts", "v1/cache")]
# These tell a visitor how to get in, and nothing about the cluster.
WAYS_IN = {"/access/whoami": INVITE, "/access/client": '"executes":false', "/access/login": "single sign-on"}


async def join(nodes: list[Node]) -> None:
    async def see_each_other() -> bool:
        return all([len(await node.members()) == len(nodes) for node in nodes])

    for node in nodes:
        node.spawn()
    await wait_until("the nodes are one cluster", see_each_other, 120)


async def build(host: Host, home: Path, *flags: str, code: int = 0) -> str:
    """Builds a new workspace, whose only action nobody has run before."""
    workspace = home / "project"
    workspace.mkdir(parents=True, exist_ok=True)
    (workspace / "MODULE.bazel").touch()
    (workspace / "BUILD").write_text(f'genrule(name = "all", outs = ["out"], cmd = "echo {host.name} >$@")')
    bazel = Bazel(9, workspace)
    bazel.command.remove("--nohome_rc")
    return (await run(*host.command(*bazel.command, "build", *flags, "//:all"), code=code, cwd=workspace, env=bazel.environment)).stderr


def routes() -> set[str]:
    """The paths of the web UI, of the routes for operators and of the tools' caches."""
    sources = [*(CHECKOUT / "crates/api/web/src").rglob("*.rs"), CHECKOUT / "crates/buildbuildbuild/src/operator/route_rules.rs"]
    found = re.findall(r'(?:routes\.get\w*\(|Method::[A-Z]+, )"(/[^"]*)"', "".join(source.read_text() for source in sources))
    assert {"/", "/i/{id}/log", "/tokens", "/metrics", "/access/tokens"} <= set(found)
    return {re.sub(r"{[^}]*}", "1", path) for path in found} | {"/i.json", "/no-such-page", *TOOL_ENTRIES}


def methods() -> Iterator[str]:
    """The paths of all RPCs: those for clients, for external workers and for nodes."""
    for proto in (CHECKOUT / "crates").rglob("*.proto"):
        text = proto.read_text()
        for service, body in re.findall(r"(?ms)^service (\w+) {(.*?)^}", text):
            package = re.findall(r"(?m)^package ([\w.]+);", text)[0]
            yield from (f"/{package}.{service}/{name}" for name in re.findall(r"rpc (\w+)", body))
    yield from (f"/google.devtools.build.v1.PublishBuildEvent/Publish{name}" for name in ("LifecycleEvent", "BuildToolEventStream"))
    yield "/build.bazel.remote.logstream.v1.LogStreamService/CreateLogStream"


def try_routes(visitor: Host, node: Node) -> None:
    with visitor.entered():
        assert loopback.exchange(node.host.address, node.port, "GET", "/healthz", None, {})[0] == 200
        for path in routes():
            for method in ("GET", "PUT", "POST", "DELETE"):
                status, body = loopback.exchange(node.host.address, node.port, method, path, None, {"content-length": "0"})
                if method == "GET" and path in WAYS_IN:
                    assert WAYS_IN[path] in body.decode()
                elif (method, path) in (("POST", "/theme"), ("POST", "/logout"), ("DELETE", "/access/login")):
                    assert not body
                elif path.startswith("/login/"):
                    assert status >= 300, (method, path, status, body)
                else:
                    assert status == 401, (method, path, status, body)
        for accept in ("*/*", "text/html"):
            page = loopback.exchange(node.host.address, node.port, "GET", "/", None, {"accept": accept})[1].decode()
            assert INVITE in re.sub("<[^>]*>", "", page)


async def try_methods(visitor: Host, node: Node) -> None:
    paths = [*methods(), *(f"/near{path}" for path in methods())]
    assert "/bbb.peer.v1.SharedObjects/Get" in paths
    for path in paths:
        grpc = ["--http2-prior-knowledge", "-H", "content-type: application/grpc", "-H", "te: trailers", "--data", ""]
        answer = (await run(*visitor.command("curl", "-si", *grpc, f"http://{node.host.at(node.port)}{path}"), code=None)).stdout
        assert re.findall(r"grpc-status: *(\d+)", answer) == [UNAUTHENTICATED], (path, answer)
    as_node = ["timeout", "10", "openssl", "s_client", "-connect", node.host.at(node.port), "-alpn", "bbb-node/1", "-ign_eof", "-brief"]
    assert "alert certificate required" in (await run(*visitor.command(*as_node), code=None)).output


@pytest.mark.tools("bazel")
@pytest.mark.warns("NODE_IS_FOREIGN")
async def test_four_machines_serve_their_owner_and_a_fifth_only_after_its_invitation(machines: Machines, work: Path) -> None:
    nodes = [machines.new_node() for _ in range(4)]
    await join(nodes)
    owner, guest = nodes[1].host, machines.network.host(50)
    assert INVITE in nodes[1].log()
    assert "4 members" in (await command(owner, work / "owner", "status")).stdout
    assert "1 remote" in await build(owner, work / "owner", f"--remote_executor={nodes[1].url}", f"--bes_backend={nodes[1].url}")

    assert INVITE in await build(guest, work / "guest", f"--remote_executor={nodes[1].url}", code=34)
    await asyncio.to_thread(try_routes, guest, nodes[1])
    await try_methods(guest, nodes[1])
    foreign = machines.new_node(f"--bucket={mount_tmpfs(work / 'foreign')}", "--join=10.0.0.1:7946")
    foreign.spawn()
    await wait_until("its gossip is refused", lambda: "gossip packet refused" in nodes[0].log(), 60)
    assert len(await nodes[0].members()) == 4
    assert not any(name in foreign.log() for name in await nodes[0].members())
    await foreign.stop()

    invitation = (await command(owner, work / "owner", "token", "create", "dev/ann", "--invitation")).stdout.strip()
    token, server = invitation.split("@")
    assert server == nodes[1].url
    await command(guest, work / "guest", "login", invitation, "--bazelrc")
    assert "1 remote" in await build(guest, work / "guest")
    at_another_node = [f"--server={nodes[3].url}", f"--header=x-build-key={token}"]
    assert "token:dev/ann" in (await command(guest, work / "guest", "whoami", *at_another_node)).stdout
    await command(guest, work / "guest", "token", "create", "admin/ann", code=1)
    await command(nodes[2].host, work / "owner", "token", "revoke", "dev/ann")
    assert "revoked" in (await command(guest, work / "guest", "status", code=1)).stderr

    key = (work / "bucket/cluster-key/v1/key").read_text().strip()
    assert not any(secret in node.log() for node in nodes for secret in (token, key))


@pytest.mark.parametrize("count", [4, pytest.param(10, marks=pytest.mark.release)])
async def test_machines_that_start_at_once_meet_in_an_empty_bucket(machines: Machines, count: int) -> None:
    await join([machines.new_node("--autojoin_s3=members", "--autojoin_udp=false") for _ in range(count)])


async def test_a_node_without_a_bucket_invites_too(machines: Machines, work: Path) -> None:
    machines.cluster.flags = []
    node, guest = machines.new_node(), machines.network.host(50)
    await node.start()
    invitation = (await command(node.host, work / "owner", "token", "create", "dev/ann", "--invitation")).stdout.strip()
    await command(guest, work / "guest", "login", invitation)
    await node.stop()
    await node.start()
    assert "You are token:dev/ann" in (await command(guest, work / "guest", "whoami")).stdout


@pytest.mark.warns("open_port")
async def test_allow_anyone_opens_the_node(machines: Machines, work: Path) -> None:
    node = machines.new_node("--allow_anyone")
    await node.start()
    await command(machines.network.host(50), work / "guest", "status", f"--server={node.url}")
