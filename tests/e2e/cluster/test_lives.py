"""Members die, restart, change their address, pause, leave, are cut off and lose packets."""

# mypy: allow-untyped-decorators

import asyncio
import random
import signal
from dataclasses import replace
from pathlib import Path

import pytest

from lab.cluster import agree, keep_seeing, see
from lab.ledger import Ledger, Totals
from lab.settings import by_length
from lab.tasks import wait_until

from .site import BROADCAST, JOIN_FIRST, JOIN_TWO, MEMBER_LIST, Site, gossip_address, spawn

pytestmark = pytest.mark.warns("NODE_IS_LOST", "stopping_at_once")


async def test_deaths_and_returns_are_noticed(site: Site) -> None:
    nodes = await site.form(5, JOIN_TWO)
    nodes[4].kill()
    await agree(nodes[:4])
    nodes[4].spawn()
    await agree(nodes)

    # Before the others notice.
    nodes[4].kill()
    nodes[4].spawn()
    await agree(nodes)
    generation = (await nodes[4].cluster_page())["node"]["generation"]

    async def has_replaced_the_old_process() -> bool:
        pages = [await node.cluster_page() for node in nodes]
        return all(generation in [member["generation"] for member in page["members"]] for page in pages)

    await wait_until("all know the new process", has_replaced_the_old_process, 60)
    await keep_seeing(nodes, 6)

    moved = nodes[3]
    moved.kill()
    site.network.tell(f"readdress {moved.host.name} 10.0.0.44/24")
    moved.host = replace(moved.host, address="10.0.0.44")
    moved.defaults |= dict.fromkeys(("--listen", "--bind_host", "--advertise_host"), "10.0.0.44")
    moved.spawn()
    await agree(nodes)
    assert await gossip_address(moved, seen_by=nodes[0]) == "10.0.0.44:7946"

    # Both hosts of --join.
    for node in nodes[:2]:
        node.kill()
    await agree(nodes[2:])
    spawn(nodes[:2])
    await agree(nodes)

    with nodes[2].paused():
        await agree([*nodes[:2], *nodes[3:]])
    await agree(nodes)


@pytest.mark.warns("open_port")
async def test_a_leaving_node_finishes_open_calls_until_a_second_signal(site: Site, work: Path, seed: int) -> None:
    *others, leaving = nodes = await site.form(3, JOIN_FIRST, "--drain_timeout=5m", "--allow_anyone")
    ledger = Ledger(work / "ledger", others[0].host)

    async def leave_during_upload(size_bytes: int) -> asyncio.Task[Totals]:
        leaving.spawn()
        await agree(nodes)
        # Latency keeps the upload open.
        site.network.degrade(loss_percent=0, delay_ms=30)
        before = site.network.sent_bytes()
        flags = ["--steps=1", f"--blob_bytes={size_bytes}", "--concurrency=1"]
        upload = asyncio.create_task(ledger.try_write(leaving, random.getrandbits(15), *flags))
        await wait_until("the upload is under way", lambda: site.network.sent_bytes() > before + (5 << 20), 120)
        leaving.signal(signal.SIGTERM)
        await agree(others)
        return upload

    leaving.signal(signal.SIGTERM)
    await agree(others)
    # That is far less than --drain_timeout.
    await leaving.exited(60)

    await (await leave_during_upload(40 << 20))
    assert ledger.count() == 1, "the upload is acknowledged"
    await leaving.exited(60)
    site.network.degrade(loss_percent=0, delay_ms=0)
    await ledger.verify(others[1])

    upload = await leave_during_upload(400 << 20)
    assert leaving.is_running
    await leaving.stop(60)
    await upload
    assert ledger.count() == 1, "the second signal has ended the node before it acknowledged the upload"


@pytest.mark.parametrize("method", [JOIN_FIRST, BROADCAST, MEMBER_LIST], ids=["join", "broadcast", "list"])
async def test_a_partition_heals(site: Site, method: str) -> None:
    nodes = await site.form(5, method)
    majority, minority = nodes[:3], nodes[3:]
    site.network.cut_off(*(node.host for node in minority))
    await agree(majority)
    await agree(minority)
    await keep_seeing(majority, by_length(8, 50))
    assert await see(minority, minority)
    site.network.reconnect(*(node.host for node in minority))
    await agree(nodes)
    await keep_seeing(nodes, 3)


@pytest.mark.release
async def test_a_lossy_network_loses_no_member(site: Site) -> None:
    nodes = await site.form(10, JOIN_TWO)
    site.network.degrade(loss_percent=20, delay_ms=100)
    await keep_seeing(nodes, by_length(15, 60))
    nodes[6].kill()
    await agree(nodes[:3], [*nodes[:6], *nodes[7:]])
    nodes[6].spawn()
    await agree(nodes)
