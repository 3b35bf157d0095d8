"""A long link on loopback. It has no loss and no slow start, so it flatters.

As a program: link.py PORT TARGET_PORT ROUND_TRIP_MS [MBITS]
"""

import asyncio
import contextlib
import math
import sys
import time
from collections.abc import AsyncIterator

HOST = "127.0.0.1"
# A full link takes no more, as a router's buffer does not.
MAX_QUEUED_S = 0.02


class Direction:
    """All connections share its rate."""

    def __init__(self, delay_s: float, mbits: float) -> None:
        self._delay_s = delay_s
        self._bytes_per_s = mbits * 1e6 / 8
        self._busy_until = 0.0

    async def carry(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        under_way: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue()

        async def receive() -> None:
            with contextlib.suppress(ConnectionError):
                while data := await reader.read(1 << 20):
                    self._busy_until = max(self._busy_until, time.monotonic()) + len(data) / self._bytes_per_s
                    under_way.put_nowait((self._busy_until + self._delay_s, data))
                    await asyncio.sleep(self._busy_until - time.monotonic() - MAX_QUEUED_S)
            under_way.put_nowait((0, b""))

        async def deliver() -> None:
            with contextlib.closing(writer), contextlib.suppress(ConnectionError):
                while (piece := await under_way.get())[1]:
                    await asyncio.sleep(piece[0] - time.monotonic())
                    writer.write(piece[1])
                    await writer.drain()

        await asyncio.gather(receive(), deliver())


async def serve(port: float, target_port: float, round_trip_ms: float, mbits: float = math.inf) -> None:
    there, back = Direction(round_trip_ms / 2000, mbits), Direction(round_trip_ms / 2000, mbits)

    async def connect(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        # TCP's handshake.
        await asyncio.sleep(round_trip_ms / 1000)
        target_reader, target_writer = await asyncio.open_connection(HOST, int(target_port))
        await asyncio.gather(there.carry(reader, target_writer), back.carry(target_reader, writer))

    async with await asyncio.start_server(connect, HOST, int(port)) as server:
        print(server.sockets[0].getsockname()[1], flush=True)
        await server.serve_forever()


@contextlib.asynccontextmanager
async def link(target_port: int, round_trip_ms: float, mbits: float = math.inf) -> AsyncIterator[int]:
    """Gives the port of the link, which has a process of its own."""
    arguments = map(str, (0, target_port, round_trip_ms, mbits))
    process = await asyncio.create_subprocess_exec(sys.executable, "-I", __file__, *arguments, stdout=asyncio.subprocess.PIPE)
    try:
        assert process.stdout
        yield int(await process.stdout.readline())
    finally:
        process.kill()
        await process.wait()


if __name__ == "__main__":
    asyncio.run(serve(*map(float, sys.argv[1:])))
