"""One fault follows the other, while writers store, replace and remove results through random nodes."""

# mypy: allow-untyped-decorators

import asyncio
import os
import random
from pathlib import Path

import pytest

from lab.cluster import agree
from lab.settings import BINARY, IS_LONG

from .site import Site

# The entries that a node is asked for at the moment at which it returns.
LATEST = 16


async def freeze(site: Site) -> None:
    node = site.take_out(random.choice(site.serving))
    # A call to the frozen node would keep its entry from all writers.
    await site.until_calls_end()
    with node.paused():
        await site.until_changed()
        if IS_LONG:
            await agree(site.serving)
            await site.until_changed()
        verifying = asyncio.create_task(site.verify([node], LATEST))
    await verifying
    site.serving.append(node)


async def join(site: Site) -> None:
    await site.start(node := site.new_node())
    site.serving.append(node)
    await site.verify([node], LATEST)


async def drain(site: Site) -> None:
    node = site.take_out(random.choice(site.serving))
    await node.stop()
    node.lose()


async def lose_one(site: Site) -> None:
    site.take_out(random.choice(site.serving)).lose()


async def crash_all(site: Site) -> None:
    nodes, site.serving = site.serving, []
    for node in nodes:
        node.kill()
    await asyncio.gather(*map(site.start, nodes))
    await agree(nodes)
    site.serving = nodes


@pytest.mark.parametrize("members", [3, pytest.param(12, marks=pytest.mark.release)])
async def test_nothing_is_lost_missed_or_outdated(site: Site, members: int) -> None:
    await site.add(members)
    async with site.writing():
        for fault in freeze, join, drain, crash_all, lose_one:
            print(fault.__name__)
            await site.until_changed()
            await fault(site)
            await agree(site.serving)
    await site.verify()
    await site.cluster.until_uploaded()
    await site.verify()


@pytest.mark.upgrade
async def test_nor_during_a_rolling_upgrade(site: Site) -> None:
    """Nine members use a relay, which is the first by name. So each release relays for the other."""
    site.cluster.binary = Path(os.environ["BBB_OLD_BINARY"])
    first, *_, last = await site.add(9)
    async with site.writing():
        for node in last, first:
            await site.take_out(node).stop()
            node.binary = BINARY
            await site.start(node)
            site.serving.append(node)
            await site.verify([node], LATEST)
            await site.until_changed(30)
    await site.verify()
    await site.cluster.until_uploaded()
    await site.verify()
