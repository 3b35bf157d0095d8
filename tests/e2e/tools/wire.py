"""What the checks of the suite share. Their arguments are the ports of two nodes, and the binary."""

import http.client
import subprocess
import sys
from dataclasses import dataclass

ONE, TWO = int(sys.argv[1]), int(sys.argv[2])
BINARY = sys.argv[3]


@dataclass
class Response:
    status: int
    headers: http.client.HTTPMessage
    body: bytes


def call(method: str, path: str, body: bytes | None = None, port: int = ONE, token: str = "bbb_main", **headers: str) -> Response:
    sent = {name.replace("_", "-"): value for name, value in headers.items()}
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
    connection.request(method, path, body, sent | ({"authorization": f"Bearer {token}"} if token else {}))
    response = connection.getresponse()
    answer = Response(response.status, response.headers, response.read())
    connection.close()
    return answer


def command(port: int, *arguments: str) -> list[str]:
    return [BINARY, "cache", *arguments, f"--server=grpc://127.0.0.1:{port}", "--header=x-build-key=bbb_main"]


def cache(port: int, *arguments: str) -> str:
    result = subprocess.run(command(port, *arguments), capture_output=True, text=True, check=False)
    return result.stdout if result.returncode == 0 else f"error {result.stderr}"


def expect(what: str, got: object, wanted: object) -> None:
    print(f"pass {what}" if got == wanted else f"fail {what}: got {got!r:.200}, not {wanted!r:.200}")
