"""Sends the smallest stream of build events that a node records as a build: a start, progress and an end.

BuildStream has no messages for build events, so they are encoded here. The field numbers are those of Google's
`publish_build_event.proto` and `build_events.proto`, and of Bazel's `build_event_stream.proto`.
"""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from .client import Client

METHOD = "/google.devtools.build.v1.PublishBuildEvent/PublishBuildToolEventStream"
PROGRESS_INTERVAL_S = 0.2

Fields = dict[int, "int | str | Fields"]


@asynccontextmanager
async def publishing_events(client: Client) -> AsyncIterator[None]:
    """Publishes the events of the client's invocation while the block runs, and then waits for their acknowledgements."""
    finished = asyncio.Event()

    async def requests() -> AsyncIterator[bytes]:
        number = 1
        yield request(client.invocation, number, started(client.invocation))
        while not finished.is_set():
            number += 1
            yield request(client.invocation, number, progress(number))
            await asyncio.sleep(PROGRESS_INTERVAL_S)
        yield request(client.invocation, number + 1, build_finished())
        yield request(client.invocation, number + 2, stream_finished())

    async def publish() -> None:
        async for _acknowledgement in client.channel.stream_stream(METHOD)(requests()):
            pass

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(publish())
        yield
        finished.set()


def request(invocation: str, sequence_number: int, event: Fields) -> bytes:
    tool_component = 3
    stream_id: Fields = {1: invocation, 3: tool_component, 6: invocation}
    event_time: Fields = {1: int(time.time())}
    return encode({4: {1: stream_id, 2: sequence_number, 3: {1: event_time, **event}}})


def started(invocation: str) -> Fields:
    return bazel_event(event_id={3: {}}, payload={5: {1: invocation, 5: "build"}})


def progress(number: int) -> Fields:
    return bazel_event(event_id={2: {1: number}}, payload={3: {2: f"[{number}] compiling\n"}})


def build_finished() -> Fields:
    return bazel_event(event_id={9: {}}, payload={14: {1: True}, 20: True})


def stream_finished() -> Fields:
    return {59: {1: 1}}


def bazel_event(event_id: Fields, payload: Fields) -> Fields:
    return {60: {1: "type.googleapis.com/build_event_stream.BuildEvent", 2: {1: event_id, **payload}}}


def encode(fields: Fields) -> bytes:
    """The protobuf encoding of a message with these fields by number."""
    encoded = b""
    for number, value in fields.items():
        if isinstance(value, int):
            encoded += varint(number << 3) + varint(value)
            continue
        data = encode(value) if isinstance(value, dict) else value.encode()
        encoded += varint(number << 3 | 2) + varint(len(data)) + data
    return encoded


def varint(number: int) -> bytes:
    return bytes([number]) if number < 0x80 else bytes([number & 0x7F | 0x80]) + varint(number >> 7)
