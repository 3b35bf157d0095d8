"""Builds that never end, and so keep a queue full."""

import asyncio
import itertools
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager

from ..actions import Action
from ..client import Client

SETTLED_AFTER_ACTIONS = 16


@asynccontextmanager
async def keeping_busy(clients: Sequence[Client], at_once: int, platform: Mapping[str, str]) -> AsyncIterator[None]:
    """Each client has this many actions of 0.6 to 1.4 s open at any time."""
    numbers = itertools.count()
    ended = asyncio.Semaphore(0)

    async def lane(client: Client) -> None:
        for number in numbers:
            await client.build(Action(f"sleep {0.6 + number % 9 / 10:.1f} # {number}", platform=platform, target="//lab:background"))
            ended.release()

    async with asyncio.TaskGroup() as group:
        lanes = [group.create_task(lane(client)) for client in clients for _ in range(at_once)]
        for _ in range(SETTLED_AFTER_ACTIONS):
            await ended.acquire()
        yield
        for task in lanes:
            task.cancel()
