"""What the web UI says of the calls of `run`, to a reader with a token."""

import asyncio
import json
import re
from typing import Any

from . import loopback
from .node import Node
from .processes import Finished, run
from .runners import Checkout
from .tasks import wait_until


async def page(node: Node, path: str, token: str | None = None) -> str:
    """The body of the response, whatever its status."""
    headers = {"x-build-key": token} if token else {}
    _, body = await asyncio.to_thread(loopback.exchange, loopback.HOST, node.port, "GET", path, None, headers)
    return body.decode(errors="replace")


def id_of(call: Finished) -> str:
    """The id in the one line that `run` prints for its link."""
    [call_id] = re.findall(r"this call is http://\S+/i/([0-9a-f-]{36})\n", call.stderr)
    return str(call_id)


async def ended_calls(node: Node, count: int) -> list[dict[str, Any]]:
    """Waits until so many calls are listed with their verdicts, and returns them in the order of their starts."""
    calls: list[dict[str, Any]] = []

    async def are_listed() -> bool:
        listed = json.loads(await page(node, "/i.json?tool=run"))["builds"]
        calls[:] = [it for it in listed if it["has_events"] and it["status"] != "running"]
        return len(calls) >= count

    await wait_until(f"{count} calls are listed", are_listed, 120)
    return calls[::-1]


async def command(checkout: Checkout, *words: str, code: int | None = 0) -> Finished:
    """Runs another subcommand in the checkout."""
    return await run(checkout.binary, *words, code=code, cwd=checkout.folder, env=checkout.environment)
