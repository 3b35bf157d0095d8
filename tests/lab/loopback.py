"""Ports and HTTP requests on 127.0.0.1."""

import asyncio
import subprocess
from http.client import HTTPConnection
from pathlib import Path

HOST = "127.0.0.1"
HTTP_TIMEOUT_S = 60
CHECKOUT = Path(__file__).resolve().parents[2]


def free_port() -> int:
    """Takes a port from the counter that all scripts of the checkout share, so that it stays free across a node's restart."""
    return int(subprocess.check_output(["bash", "-c", '. "$1" && free_port', "bash", CHECKOUT / "scripts/lib.sh"]))


async def request(port: int, path: str, method: str = "GET", body: bytes | None = None, token: str | None = None) -> bytes:
    """Returns the body of the response. Raises `OSError` unless its status is 200."""

    def send() -> bytes:
        connection = HTTPConnection(HOST, port, timeout=HTTP_TIMEOUT_S)
        try:
            connection.request(method, path, body, {"x-build-key": token} if token else {})
            response = connection.getresponse()
            if response.status != 200:
                raise OSError(f"{method} {path} on port {port}: status {response.status}")
            return response.read()
        finally:
            connection.close()

    return await asyncio.to_thread(send)
