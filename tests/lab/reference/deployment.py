"""The cluster of docs/how-to/production.md, with the settings and credentials that `init` and the manual's commands make."""

import asyncio
import json
import os
import re
import ssl
import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, nullcontext
from dataclasses import dataclass
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any

from ..buckets import KEYS
from ..init_files import admin_variables, build_flags
from ..loopback import HOST, is_listening
from ..node import ExternalWorker, Node
from ..settings import BINARY
from ..tasks import wait_for
from .servers import TIMEOUT_S, BucketProxy, Prometheus, Servers, until

SLOTS = 2
NAME, PORT = "builds.example.com", 443
# A name with an address for each of the two nodes without slots, and the lines of /etc/hosts for it.
DNS_NAME = "nodes.example.com"
DNS_HOSTS = f"127.0.2.1 {DNS_NAME}\n127.0.2.2 {DNS_NAME}"


class TlsNode(Node):
    async def _is_healthy(self) -> bool:
        assert self.is_running, self.log()
        return is_listening(self.port)


@dataclass(frozen=True)
class Variant:
    # With "dns", clients use `DNS_NAME`. With "none", they know only the first of three nodes with slots.
    balancer: str = "haproxy"
    # For `init`, and for that and the external worker.
    flags: Sequence[str] = ()
    sandbox_flags: Sequence[str] = ()
    # Provides a node's --cache_dir.
    disk: Callable[[Path], AbstractContextManager[object]] = nullcontext
    # Makes a node's port to the bucket its group id too, by which nft knows its packets.
    has_groups: bool = False
    # A shell command that the first of `workers` runs first.
    worker_prelude: str = "true"


class Deployment:
    """Two nodes without slots behind a balancer, of which the first leads, two workers and an external one, MinIO and Prometheus."""

    def __init__(self, folder: Path, cleanup: ExitStack, minio_port: int, variant: Variant) -> None:
        """`NAME` must resolve to loopback."""
        self.name = folder.name
        self.folder = folder
        self.buckets: dict[Node, BucketProxy] = {}
        self.servers = Servers(self.folder, cleanup)
        self._cleanup = cleanup
        self._minio_port = minio_port
        self.variant = variant
        bucket = [f"--bucket=s3://bbb/{self.name}", f"--endpoint=http://{HOST}:{minio_port}", "--region=us-east-1"]
        name = DNS_NAME if variant.balancer == "dns" else NAME
        addresses = [f"--tls_names={name}", f"--public_url=https://{name}", f"--listen={HOST}"]
        self.init(*addresses, *bucket, *variant.flags, *variant.sandbox_flags)
        for name in ("admin.env", "bazelrc"):
            (folder / name).write_text((folder / name).read_text().replace(":1234", f":{PORT}"))
        self.admin = admin_variables(self.folder)
        self._tls = ssl.create_default_context(cafile=self.admin["BBB_TLS_CERTIFICATE"])
        if variant.balancer == "none":
            self.fronts = [self.add_node(SLOTS, port=PORT)]
        else:
            self.fronts = [self.add_node(slots=0) for _ in range(2)]
            if variant.balancer == "dns":
                self._give_addresses(self.fronts)
            else:
                self.servers.balancer(variant.balancer, PORT, [node.port for node in self.fronts])
        self.workers = [self.add_node(SLOTS, prelude=variant.worker_prelude), self.add_node(SLOTS)]
        self.prometheus = Prometheus(self.servers)
        self.update_targets()
        worker_flags = [*variant.sandbox_flags, f"--tls_certificate={self.folder}/ca.pem"]
        self.external = ExternalWorker(BINARY, self.folder / "external", SLOTS, self.new_token("worker/office"), worker_flags)
        self._equip(self.external)
        self.start(self.external)
        self._token = self.new_token("ci/main")
        self.wait_until_whole()
        assert self.work()["scheduler"] == self.fronts[0].name

    # Machines

    @property
    def nodes(self) -> list[Node]:
        return [node for node in self.buckets if node.is_running]

    def add_node(self, slots: int, *own_flags: str, port: int = 0, prelude: str = "true") -> Node:
        bucket = BucketProxy(self.servers, self._minio_port)
        flags = [f"--config={self.folder}/cluster.env", f"--endpoint=http://{HOST}:{bucket.port}", *own_flags]
        prelude += " && unset AWS_ACCESS_KEY_ID AWS_SECRET_ACCESS_KEY"
        if self.variant.has_groups:
            prelude += f' && set -- setpriv --regid={bucket.port} --clear-groups "$@"'
        node = TlsNode(BINARY, self.folder / f"node-{len(self.buckets) + 1}", slots, flags, prelude, port)
        self.buckets[node] = bucket
        self._equip(node)
        self.start(node)
        return node

    def start(self, node: Node) -> None:
        asyncio.run(node.attach(PORT, "grpcs") if isinstance(node, ExternalWorker) else node.start([]))

    def stop(self, node: Node) -> None:
        asyncio.run(node.stop(TIMEOUT_S))

    def update_targets(self) -> None:
        self.prometheus.scrape([node.port for node in self.nodes])

    @contextmanager
    def refused(self, nodes: Sequence[Node], method: str = "all") -> Iterator[None]:
        with ExitStack() as stack:
            for node in nodes:
                stack.enter_context(self.buckets[node].refusing(method))
            yield

    def _give_addresses(self, nodes: Sequence[Node]) -> None:
        """Leads the addresses of `DNS_NAME` to the nodes, which all listen on one address. The last rule is for other ports."""
        rules = [f"ip daddr 127.0.2.{number} tcp dport {PORT} dnat to {HOST}:{node.port}" for number, node in enumerate(nodes, 1)]
        rules += [f"ip daddr {HOST} tcp dport {PORT} dnat to {HOST}:{nodes[0].port}", f"ip daddr 127.0.2.0/24 dnat to {HOST}"]
        chain = "; ".join(["type nat hook output priority -100", *rules])
        subprocess.run(["nft", f"table ip names {{ chain out {{ {chain}; }}; }}"], check=True)
        self._cleanup.callback(subprocess.run, ["nft", "delete table ip names"], check=True)

    def _equip(self, node: Node) -> None:
        self._cleanup.enter_context(self.variant.disk(node.folder / "cache"))
        self._cleanup.callback(self.stop, node)

    # What an operator does and sees

    def init(self, *flags: str) -> None:
        subprocess.run([BINARY, "init", f"--dir={self.folder}", *flags], env=os.environ | KEYS, stdout=subprocess.DEVNULL, check=True)

    def attempt(self, *words: str) -> subprocess.CompletedProcess[str]:
        environment = self.admin | {"HOME": str(self.folder)}
        return subprocess.run([BINARY, *words], env=environment, capture_output=True, text=True, timeout=TIMEOUT_S)

    def command(self, *words: str) -> str:
        done = self.attempt(*words)
        assert done.returncode == 0, done
        return done.stdout

    def new_token(self, name: str) -> str:
        return self.command("token", "create", name, "--expires_in=90d").strip()

    def complaint(self) -> str:
        """The output of `status --check`, if that fails."""
        done = self.attempt("status", "--check")
        return done.stdout + done.stderr if done.returncode else ""

    def get(self, node: Node, path: str, token: str = "") -> tuple[int, str]:
        with closing(HTTPSConnection(HOST, node.port, timeout=60, context=self._tls)) as connection:
            connection.request("GET", path, headers={"x-build-key": token or self.admin["BBB_TOKEN"]})
            response = connection.getresponse()
            return response.status, response.read().decode()

    def logged(self, pattern: str) -> re.Match[str]:
        """Waits until a node's log has this regular expression."""
        return wait_for(f"a node logs '{pattern}'", lambda: re.search(pattern, "".join(node.log() for node in self.nodes)))

    def health(self, node: Node) -> int:
        return self.get(node, "/healthz")[0]

    def metric(self, pattern: str) -> float:
        lines = [line for node in self.nodes for line in self.get(node, "/metrics")[1].splitlines()]
        return sum(float(line.split()[-1]) for line in lines if re.match(pattern, line))

    def work(self) -> dict[str, Any]:
        return dict(json.loads(self.get(self.nodes[0], "/cluster")[1])["work"])

    def wait_until_whole(self) -> None:
        """All that runs is in service and scraped, and nothing is wrong."""
        workers = sum(node.slots != 0 for node in self.nodes) + 1
        until("all nodes know each other", lambda: self.metric("bbb_members ") == len(self.nodes) ** 2)
        until("all workers take actions", lambda: sum(not it["draining"] for it in self.work().get("workers", [])) == workers)
        try:
            until("status --check passes", lambda: not self.complaint())
        except TimeoutError as error:
            raise TimeoutError(f"{error}; it says: {self.complaint()}") from None
        until("all nodes are scraped", lambda: len(self.prometheus.values("instance", "up == 1")) == len(self.nodes))

    def bazel_flags(self, port: int = PORT, use: str = "executor") -> list[str]:
        """The lines of `init`, as CI has them."""
        text = re.sub(r"=bbb_[\w-]+", f"={self._token}", (self.folder / "bazelrc").read_text())
        text = text.replace(f":{PORT}", f":{port}").replace("remote_executor", f"remote_{use}")
        flags = build_flags(text)
        return [*flags, "--remote_upload_local_results", "--remote_download_all", "--bes_upload_mode=wait_for_upload_complete"]
