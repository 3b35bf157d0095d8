"""Runs one action, for tests that are not asynchronous."""

import asyncio
from dataclasses import dataclass

from .actions import Action, Digest
from .client import Client, WrongAnswer


@dataclass(frozen=True)
class Outcome:
    exit_code: int
    stdout: str
    stderr: str
    message: str
    is_cached: bool


def execute(port: int, action: Action, token: str | None = None) -> Outcome:
    async def call() -> Outcome:
        client = Client(port, token)
        try:
            await client.upload_inputs([action])
            response = await client.response_to(action)
            if response.status.code:
                raise WrongAnswer(response.status.message)
            logs = [response.result.stdout_digest, response.result.stderr_digest]
            stdout, stderr = [(await client.read(Digest.from_message(it))).decode() if it.size_bytes else "" for it in logs]
            return Outcome(response.result.exit_code, stdout, stderr, response.message, await client.look_up(action) is not None)
        finally:
            await client.close()

    return asyncio.run(call())
