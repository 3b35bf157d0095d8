"""Ports and HTTP requests on 127.0.0.1."""

import asyncio
import socket
import subprocess
from collections.abc import Mapping
from contextlib import closing
from http.client import HTTPConnection, HTTPException
from pathlib import Path

HOST = "127.0.0.1"
HTTP_TIMEOUT_S = 60
CHECKOUT = Path(__file__).resolve().parents[2]


def free_port() -> int:
    """Takes a port from the counter that all scripts of the checkout share, so that it stays free across a node's restart."""
    return int(subprocess.check_output(["bash", "-c", '. "$1" && free_port', "bash", CHECKOUT / "scripts/lib.sh"]))


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((HOST, port)) == 0


def exchange(address: str, port: int, method: str, path: str, body: bytes | None, headers: Mapping[str, str]) -> tuple[int, bytes]:
    """Returns the status and the body of the response. Raises `OSError` if there is none."""
    with closing(HTTPConnection(address, port, timeout=HTTP_TIMEOUT_S)) as connection:
        try:
            connection.request(method, path, body, headers)
            response = connection.getresponse()
            return response.status, response.read()
        except HTTPException as error:
            raise OSError(f"{method} {path} on port {port}: {error!r}") from error


async def request(port: int, path: str, method: str = "GET", body: bytes | None = None, token: str | None = None) -> bytes:
    """Returns the body of the response. Raises `OSError` unless its status is 200."""
    status, answer = await asyncio.to_thread(exchange, HOST, port, method, path, body, {"x-build-key": token} if token else {})
    if status != 200:
        raise OSError(f"{method} {path} on port {port}: status {status}")
    return answer
