"""The buckets of tests: a folder, a third-party S3 server, and a proxy before it that counts requests and injects faults."""

import os
import re
import subprocess
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Protocol
from urllib.parse import quote
from xml.etree import ElementTree

from . import packs
from .loopback import CHECKOUT, HOST, exchange, free_port
from .processes import serving
from .settings import TRIAL
from .tasks import wait_for

# As in scripts/s3.sh.
NAME = "bbb"
KEYS = {"AWS_ACCESS_KEY_ID": "GK0123456789abcdef01234567", "AWS_SECRET_ACCESS_KEY": "0123456789abcdef" * 4}
PACK_HEAD_BYTES = 256 << 10


class Bucket(Protocol):
    """What a node needs to use a bucket."""

    @property
    def flags(self) -> Sequence[str]: ...

    @property
    def environment(self) -> Mapping[str, str]: ...


class Folder:
    def __init__(self, path: Path) -> None:
        self.path = path
        self.flags = [f"--bucket=file://{path}"]
        self.environment: dict[str, str] = {}

    def pack_entries(self) -> list[packs.Entry]:
        return packs.entries(map(str, self.path.glob("v2/packs/*/*[0-9a-f]")), lambda key: Path(key).read_bytes())


class S3Server:
    def __init__(self, kind: str, address: str, port: int) -> None:
        self.kind = kind
        self.port = port
        self.region = "garage" if kind == "garage" else "us-east-1"
        self.endpoint = f"http://{address}:{port}"
        self.flags = [f"--bucket={NAME}", f"--region={self.region}", f"--endpoint={self.endpoint}"]
        self.environment = KEYS

    def request(self, method: str, path: str, *options: str, body: bytes | None = None) -> bytes:
        """Sends one signed request. Raises `CalledProcessError` if the server refuses it."""
        signature = ["--user", ":".join(KEYS.values()), "--aws-sigv4", f"aws:amz:{self.region}:s3"]
        headers = ["--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD", "--header", "content-type: application/octet-stream"]
        upload = [] if body is None else ["--data-binary", "@-"]
        command = ["curl", "--silent", "--fail", "--max-time", "30", "--request", method, *signature, *headers, *upload, *options]
        return subprocess.check_output([*command, f"http://{HOST}:{self.port}/{path}"], input=body)

    def get(self, key: str, *options: str) -> bytes:
        return self.request("GET", f"{NAME}/{quote(key)}", *options)

    def put(self, key: str, content: bytes) -> None:
        self.request("PUT", f"{NAME}/{quote(key)}", body=content)

    def delete(self, key: str) -> None:
        self.request("DELETE", f"{NAME}/{quote(key)}")

    def sizes(self) -> dict[str, int]:
        """The size of each object, by its key."""
        sizes: dict[str, int] = {}
        query = "list-type=2"
        while True:
            page = ElementTree.fromstring(self.request("GET", f"{NAME}?{query}"))
            sizes |= {item.findtext("{*}Key", ""): int(item.findtext("{*}Size", "")) for item in page.findall("{*}Contents")}
            if not (token := page.findtext("{*}NextContinuationToken")):
                return sizes
            query = f"continuation-token={quote(token, safe='')}&list-type=2"

    def pack_entries(self) -> list[packs.Entry]:
        keys = [key for key in self.sizes() if key.startswith("v2/packs/")]
        return packs.entries(keys, lambda key: self.get(key, "--range", f"0-{PACK_HEAD_BYTES - 1}"))


class Proxy:
    """The program `s3-proxy`, of crates/tools/e2e-tools."""

    def __init__(self, server: S3Server, port: int, control_port: int) -> None:
        self.flags = [*server.flags[:2], f"--endpoint=http://{HOST}:{port}"]
        self.environment = KEYS
        self._control_port = control_port

    def inject(self, faults: str) -> None:
        """Replaces the active faults, as by `latency_ms=100&error=5`."""
        self._call("POST", f"/faults?{faults}")

    def heal(self) -> None:
        self.inject("")

    def counts(self) -> Counter[str]:
        return Counter({name: int(count) for name, count in map(str.split, self._call("GET", "/counts").splitlines())})

    def reset_counts(self) -> None:
        self._call("DELETE", "/counts")

    def _call(self, method: str, path: str) -> str:
        status, body = exchange(HOST, self._control_port, method, path, None, {})
        assert status == 200, body
        return body.decode()


@contextmanager
def s3_server(kind: str, folder: Path, address: str = HOST, **variables: str) -> Iterator[S3Server]:
    """Starts `garage`, `minio` or `moto` with an empty bucket. Nodes reach it at `address`."""
    port, log = free_port(), folder / "s3.log"
    listen = HOST if address == HOST else "0.0.0.0"
    with serving(log, CHECKOUT / "scripts/s3-server", kind, folder, str(port), listen, env=os.environ | variables) as process:
        wait_for(f"{kind} answers; see {log}", lambda: process.poll() is not None or (folder / "ready").exists(), timeout_s=120)
        assert process.poll() is None, log.read_text()
        yield S3Server(kind, address, port)


@contextmanager
def s3_proxy(server: S3Server, folder: Path, seed: int) -> Iterator[Proxy]:
    log = folder / "proxy.log"
    with serving(log, TRIAL / "s3-proxy", f"{HOST}:{server.port}", f"--seed={seed}"):
        ports = wait_for("the proxy listens", lambda: re.search(r"listens on \S+:(\d+),.* told on \S+:(\d+),", log.read_text()))
        yield Proxy(server, int(ports[1]), int(ports[2]))
