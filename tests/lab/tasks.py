"""Waiting for conditions, bounded concurrency, and a main task that cleans up on SIGTERM."""

import asyncio
import inspect
import signal
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from typing import TypeVar

POLL_INTERVAL_S = 0.05

Item = TypeVar("Item")
Value = TypeVar("Value")


def run(main: Coroutine[None, None, Value]) -> Value:
    """Runs a program's main task. SIGTERM cancels it, so that it stops its nodes."""

    async def cancellable() -> Value:
        task = asyncio.create_task(main)
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
        return await task

    return asyncio.run(cancellable())


async def wait_until(what: str, condition: Callable[[], object], timeout_s: float) -> None:
    """The condition may be asynchronous."""
    deadline = time.monotonic() + timeout_s
    while not (await value if inspect.isawaitable(value := condition()) else value):
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {timeout_s:g} s until {what}")
        await asyncio.sleep(POLL_INTERVAL_S)


def wait_for(what: str, look: Callable[[], Value | None], timeout_s: float = 300, poll_s: float = 0.1) -> Value:
    """`wait_until` for code without an event loop. Returns the first true value."""
    deadline = time.monotonic() + timeout_s
    while not (value := look()):
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {timeout_s:g} s until {what}")
        time.sleep(poll_s)
    return value


async def map_concurrently(work: Callable[[Item], Awaitable[Value]], items: Iterable[Item], at_once: int) -> list[Value]:
    """Returns the results in the order of the items."""
    results: dict[int, Value] = {}
    remaining = enumerate(items)

    async def lane() -> None:
        for index, item in remaining:
            results[index] = await work(item)

    await asyncio.gather(*(lane() for _ in range(at_once)))
    return [results[index] for index in range(len(results))]
