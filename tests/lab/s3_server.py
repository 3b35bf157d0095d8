"""An S3 server that delays and logs every request. It prints its port, and exits when its standard input closes.

It is a process of its own, so that a busy client does not add to the delays. These paths control it, and answer with JSON:

    /_latency?read_s=0.03&write_s=0.06&stalled_share=0.01   sets the delays
    /_refuse?NODE=STATUS                                    answers this to the node with this name; with 0 nothing, with 200 as usual
    /_packs?status=N                                        answers each write of a pack with 503, 400 (full) or 200
    /_clock?advance_s=N                                     moves the clock of Date and Last-Modified ahead
    /_log?since=TIME                                        the answered requests that began at this Unix time or later
    /_stored                                                the bytes of all objects
"""

import asyncio
import json
import random
import sys
import time
from dataclasses import dataclass
from email.utils import formatdate
from http import HTTPStatus
from urllib.parse import parse_qsl

from .loopback import HOST
from .s3_objects import HttpRequest, HttpResponse, Objects, error
from .traffic import Request

BYTES_PER_SECOND = 90e6  # Of one connection.
STALL_S = 0.5
PACK_ERRORS = {400: "XMinioAdminBucketQuotaExceeded", 503: "SlowDown"}
SILENCE = 0
MAX_PENDING_CONNECTIONS = 2048
READ_BUFFER_BYTES = 1 << 20
# Timers are too coarse for shorter transfers.
MIN_TRANSFER_S = 0.003


@dataclass(frozen=True)
class Latency:
    """The time to the first byte, and the share of requests for which it is `STALL_S` instead."""

    read_s: float = 0.0
    write_s: float = 0.0
    stalled_share: float = 0.0


class Server:
    def __init__(self) -> None:
        self._objects = Objects()
        self._latency = Latency()
        self._log: list[Request] = []
        self._refused: dict[str, float] = {}
        self._pack_status = 200
        self._random = random.Random(1)

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while True:
                head = await reader.readuntil(b"\r\n\r\n")
                began = time.time()
                request = await read_request(head, reader)
                response = self._control(request) if request.path.startswith("/_") else await self._answer(request, began)
                writer.write(self._head(response) + (b"" if request.method == "HEAD" else response.body))
                await writer.drain()
        except (asyncio.IncompleteReadError, ConnectionError):
            pass  # The client has closed the connection.
        finally:
            writer.close()

    async def _answer(self, request: HttpRequest, began: float) -> HttpResponse:
        delay_s = self._latency.write_s if request.kind in ("PUT", "COPY") else self._latency.read_s
        if delay_s:
            if self._random.random() < self._latency.stalled_share:
                delay_s = STALL_S
            await asyncio.sleep(began + delay_s + len(request.body) / BYTES_PER_SECOND - time.time())
        node = request.headers.get("authorization", "").partition("Credential=")[2].partition("/")[0]
        while (status := int(self._refused.get(node, 200))) == SILENCE:
            await asyncio.sleep(STALL_S)
        if status != 200:
            response = error(status, "AccessDenied" if status == 403 else "InternalError")
        elif self._pack_status in PACK_ERRORS and request.kind == "PUT" and "/v2/packs/" in request.key:
            response = error(self._pack_status, PACK_ERRORS[self._pack_status])
        else:
            response = self._objects.answer(request)
        read_bytes = 0 if request.method == "HEAD" else len(response.body)
        if delay_s and read_bytes / BYTES_PER_SECOND > MIN_TRANSFER_S:
            await asyncio.sleep(read_bytes / BYTES_PER_SECOND)
        key = request.key or request.query.get("prefix") or min(request.deleted_keys, default="")
        self._log.append(Request(began, time.time(), node, request.kind, key, response.status, len(request.body), read_bytes))
        return response

    def _control(self, request: HttpRequest) -> HttpResponse:
        arguments = {name: float(value) for name, value in request.query.items()}
        answer: object = None
        match request.path:
            case "/_latency":
                self._latency = Latency(**arguments)
            case "/_refuse":
                self._refused.update(arguments)
            case "/_packs":
                self._pack_status = int(arguments["status"])
            case "/_clock":
                self._objects.clock_offset_s += arguments["advance_s"]
            case "/_log":
                answer = [logged for logged in self._log if logged.began >= arguments["since"]]
            case "/_stored":
                answer = sum(len(stored.data) for stored in self._objects.by_key.values())
            case _:
                return error(404, "NoSuchControl")
        return HttpResponse(200, json.dumps(answer).encode())

    def _head(self, response: HttpResponse) -> bytes:
        headers = response.headers | {"Date": formatdate(self._objects.now(), usegmt=True), "Content-Length": str(len(response.body))}
        headers["x-amz-request-id"] = str(len(self._log))
        lines = [f"HTTP/1.1 {response.status} {HTTPStatus(response.status).phrase}"]
        lines += [f"{name}: {value}" for name, value in headers.items()]
        return ("\r\n".join(lines) + "\r\n\r\n").encode("latin1")


async def read_request(head: bytes, reader: asyncio.StreamReader) -> HttpRequest:
    first_line, *lines = head.decode("latin1").strip().split("\r\n")
    method, target, _version = first_line.split()
    path, _, query = target.partition("?")
    headers = {name.lower(): value.strip() for name, _, value in (line.partition(":") for line in lines)}
    body = await reader.readexactly(int(headers.get("content-length", 0)))
    return HttpRequest(method, path, dict(parse_qsl(query, keep_blank_values=True)), headers, body)


async def main() -> None:
    listener = await asyncio.start_server(Server().serve, HOST, 0, backlog=MAX_PENDING_CONNECTIONS, limit=READ_BUFFER_BYTES)
    print(listener.sockets[0].getsockname()[1], flush=True)
    await asyncio.to_thread(sys.stdin.read)


if __name__ == "__main__":
    asyncio.run(main())
