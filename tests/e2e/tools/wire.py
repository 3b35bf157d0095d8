"""What the checks of the suite share. Their arguments are the ports of two nodes, and the binary."""

import http.client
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


def expect(what: str, got: object, wanted: object) -> None:
    print(f"pass {what}" if got == wanted else f"fail {what}: got {got!r:.200}, not {wanted!r:.200}")
