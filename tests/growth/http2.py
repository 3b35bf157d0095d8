"""Opens streaming gRPC calls on a plain socket (RFC 9113). gRPC for Python needs minutes for 100,000 open calls."""

import socket
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import suppress
from threading import Thread

DATA, HEADERS, RST_STREAM, SETTINGS, PING, GOAWAY, WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
ACK, END_STREAM, END_HEADERS = 1, 1, 4


def frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return len(payload).to_bytes(3) + bytes([kind, flags]) + stream.to_bytes(4) + payload


PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(SETTINGS, 0, 0, b"")


def open_calls(connection: socket.socket, path: str, requests: Sequence[bytes]) -> None:
    """Sends requests of at most 64 KiB in all, and waits for a first reply to each. No call may end."""
    fields = {":method": "POST", ":scheme": "http", ":authority": "node", ":path": path, "content-type": "application/grpc"}
    head = "".join(f"\0{chr(len(name))}{name}{chr(len(value))}{value}" for name, value in fields.items()).encode()
    unanswered = {2 * at + 1: request for at, request in enumerate(requests)}
    frames = [PREFACE, frame(WINDOW_UPDATE, 0, 0, (1 << 30).to_bytes(4))]
    for stream, request in unanswered.items():
        frames.append(frame(HEADERS, END_HEADERS, stream, head))
        frames.append(frame(DATA, END_STREAM, stream, len(request).to_bytes(5) + request))
    connection.sendall(b"".join(frames))
    replies = received(connection)
    while unanswered:
        kind, flags, stream = next(replies)
        assert kind not in (RST_STREAM, GOAWAY) and not (stream and flags & END_STREAM), "a call ended"
        if kind == DATA:
            unanswered.pop(stream, None)
    # The node closes a connection that does not answer its pings.
    Thread(target=deque, args=(replies, 0), daemon=True).start()


def received(connection: socket.socket) -> Iterator[tuple[int, int, int]]:
    """Yields the kind, flags and stream of each frame, and answers pings."""
    with suppress(OSError), connection.makefile("rb") as file:
        while len(header := file.read(9)) == 9:
            payload = file.read(int.from_bytes(header[:3]))
            if header[3] == PING:
                connection.sendall(frame(PING, ACK, 0, payload))
            yield header[3], header[4], int.from_bytes(header[5:])
