"""members.py SECONDS NAME=PORT...: waits until each of these nodes on loopback sees exactly all of them."""

import json
import sys

from lab.loopback import HOST, exchange
from lab.tasks import wait_for


def members(port: str) -> set[str]:
    try:
        page = json.loads(exchange(HOST, int(port), "GET", "/cluster", None, {})[1])
    except (OSError, ValueError):
        return set()
    return {member["name"] for member in page["members"] if not member["leaving"]}


if __name__ == "__main__":
    ports = dict(argument.split("=") for argument in sys.argv[2:])
    wait_for(f"{list(ports)} see each other", lambda: all(members(port) == set(ports) for port in ports.values()), float(sys.argv[1]))
