"""Packets and calls from those who are no members."""

# mypy: allow-untyped-decorators

import asyncio
import json
import re
import shutil
import sys
from pathlib import Path

import pytest

from lab.cluster import agree, keep_seeing, see
from lab.machine import make_certificate
from lab.network import LAN
from lab.node import Node
from lab.processes import Word, run
from lab.tasks import wait_until

from .site import BROADCAST, JOIN_FIRST, SEALED, Site, spawn

pytestmark = pytest.mark.warns("NODE_IS_LOST", "NODE_IS_FOREIGN")
INTRODUCE = "/bbb.peer.v1.Node/Introduce"
FIND_MISSING = "/build.bazel.remote.execution.v2.ContentAddressableStorage/FindMissingBlobs"
UNIMPLEMENTED, UNAUTHENTICATED = 12, 16


async def test_floods_and_replays_change_no_view(site: Site, work: Path) -> None:
    *others, mortal = nodes = await site.form(3, JOIN_FIRST, BROADCAST)
    stranger, captured, overheard = site.network.host(66), work / "captured", work / "overheard"

    async def send(seconds: int, targets: list[Node], *flags: str) -> str:
        script = [sys.executable, str(Path(__file__).with_name("hostile.py")), *flags]
        return (await run(*stranger.command(*script, overheard, str(seconds), *(node.host.address for node in targets)))).stdout

    # The traffic to replay includes a member's death and return.
    site.network.tell(f"capture {LAN} {captured}")
    mortal.kill()
    await agree(others)
    mortal.spawn()
    await agree(nodes)
    await wait_until("over 100 packets are overheard", lambda: captured.read_text().count("\n") > 100, 20)
    shutil.copy(captured, overheard)

    cpu_before_s = {node: node.cpu_s() for node in others}
    sent, _ = await asyncio.gather(send(10, nodes), keep_seeing(nodes, 11))
    assert sent.startswith("sent")
    assert await see(nodes, nodes), "nobody has joined"
    for node in others:
        assert node.cpu_s() - cpu_before_s[node] < 5.5, "it takes less than half a core"
        assert node.peak_memory_bytes() < 200 << 20
        assert node.log().count("\n") < 200

    mortal.kill()
    await agree(others)
    await send(3, others, "--replay")
    assert await see(others, others), "replayed packets revive no node"
    mortal.spawn()
    await agree(nodes)
    # Nor do replayed notices of its death remove it.
    await asyncio.gather(send(3, nodes, "--replay"), keep_seeing(nodes, 5))


async def test_nodes_need_no_credentials_of_clients_and_clients_reach_no_service_of_nodes(site: Site, work: Path) -> None:
    make_certificate(work, "IP:10.0.0.3")
    flags = [SEALED, JOIN_FIRST, "--required_header=x-token=hush"]
    plain = [site.new_node(*flags) for _ in range(2)]
    with_tls = site.new_node(*flags, f"--tls_cert={work}/certificate.pem", f"--tls_key={work}/key.pem")
    spawn([*plain, with_tls])

    async def call(*command: Word) -> str:
        return (await run(*plain[0].host.command(*command), code=None)).output

    async def lists_all_members_over_tls() -> bool:
        page = await call("curl", "-sfk", "--max-time", "5", "--header", "x-token: hush", "https://10.0.0.3:1234/cluster")
        return bool(page) and len(json.loads(page)["members"]) == 3

    async def grpc_status(url: str, header: str = "x-token: hush") -> int:
        """The call has no message, because it is refused before one is read."""
        headers = ["-H", "content-type: application/grpc", "-H", "te: trailers", "-H", header]
        protocol = "--http2" if url.startswith("https:") else "--http2-prior-knowledge"
        answer = await call("curl", "-sik", "--max-time", "5", protocol, *headers, "--data", "", url)
        return int(re.findall(r"grpc-status: *(\d+)", answer)[-1])

    for node in plain:
        node.headers = {"x-token": "hush"}
    await agree(plain, [*plain, with_tls])
    assert (await plain[0].get("/cluster"))[0] == 200
    plain[0].headers = {}
    assert (await plain[0].get("/cluster"))[0] == 401
    await wait_until("the page lists all members over TLS", lists_all_members_over_tls, 60)

    for url in ("http://10.0.0.1:1234", "https://10.0.0.3:1234"):
        assert await grpc_status(url + INTRODUCE) == UNIMPLEMENTED
        assert await grpc_status(f"{url}/near{INTRODUCE}") == UNIMPLEMENTED
        assert await grpc_status(f"{url}/near{FIND_MISSING}") == UNIMPLEMENTED
        assert await grpc_status(url + FIND_MISSING, "x-other: hush") == UNAUTHENTICATED

    # The client does not verify the node, and in TLS 1.3 it learns of its refusal only after its own handshake.
    as_node = ["timeout", "10", "openssl", "s_client", "-connect", "10.0.0.2:1234", "-alpn", "bbb-node/1", "-tls1_3", "-ign_eof", "-brief"]
    assert "alert certificate required" in await call(*as_node)
    assert "SSL alert number" in await call(*as_node, "-cert", work / "certificate.pem", "-key", work / "key.pem")
