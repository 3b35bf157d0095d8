"""slow-line.py PORT TARGET_PORT MS: forwards TCP on loopback, and delays each direction by MS milliseconds."""

import asyncio
import contextlib
import sys
import time


async def carry(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, delay: float) -> None:
    """Reads without waiting for the delay, so that the line is long but not narrow."""
    under_way: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue()

    async def receive() -> None:
        with contextlib.suppress(ConnectionError):
            while data := await reader.read(1 << 20):
                under_way.put_nowait((time.monotonic() + delay, data))
        under_way.put_nowait((0, b""))

    async def deliver() -> None:
        with contextlib.closing(writer), contextlib.suppress(ConnectionError):
            while (piece := await under_way.get())[1]:
                await asyncio.sleep(piece[0] - time.monotonic())
                writer.write(piece[1])
                await writer.drain()

    await asyncio.gather(receive(), deliver())


async def main(port: int, target_port: int, delay_ms: int) -> None:
    async def connect(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        target_reader, target_writer = await asyncio.open_connection("127.0.0.1", target_port)
        await asyncio.gather(carry(reader, target_writer, delay_ms / 1000), carry(target_reader, writer, delay_ms / 1000))

    async with await asyncio.start_server(connect, "127.0.0.1", port) as server:
        await server.serve_forever()


if __name__ == "__main__":
    asyncio.run(main(*map(int, sys.argv[1:])))
