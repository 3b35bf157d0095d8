"""Nodes on MinIO, with HAProxy in front of them."""

import asyncio
import json
import os
import re
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from faults import own_disk
from lab.loopback import CHECKOUT, HOST, free_port
from lab.node import ExternalWorker, Node

BINARY = Path(os.environ["BBB_BINARY"])
ADMIN = "admin-of-this-suite"
POLICY = 'rule = [{token = "worker", rights = ["work"]}, {token = "ci/*", rights = ["execute", "upload", "events", "pages"]}]'
SLOTS = 2
TIMEOUT_S = 240
SHOW_GATES = f"--sandbox_folder={os.environ['GATES']}"
# Each node reaches MinIO through such a proxy of its own.
BUCKET_PROXY = """
global
    stats socket {host}:{control} level admin
listen bucket
    mode http
    bind {host}:{port}
    timeout connect 1m
    timeout client 1h
    timeout server 1h
    option http-buffer-request
    acl refuses var(proc.refuses) -m bool
    http-request return status 403 content-type application/xml string "<Error><Code>AccessDenied</Code></Error>" if refuses
    server minio {host}:{minio}
"""


def until(what: str, condition: Callable[[], object]) -> float:
    """Returns the seconds that it waited."""
    began = time.monotonic()
    while not condition():
        if time.monotonic() > began + TIMEOUT_S:
            raise TimeoutError(f"waited {TIMEOUT_S} s until {what}")
        time.sleep(0.5)
    return time.monotonic() - began


def get(node: Node, path: str, token: str = ADMIN) -> tuple[int, str]:
    with closing(HTTPConnection(HOST, node.port, timeout=60)) as connection:
        connection.request("GET", path, headers={"x-build-key": token})
        response = connection.getresponse()
        return response.status, response.read().decode()


def health(node: Node) -> int:
    return get(node, "/healthz")[0]


def work(node: Node) -> dict[str, Any]:
    return dict(json.loads(get(node, "/cluster")[1])["work"])


def busy_slots(node: Node) -> dict[str, int]:
    """By the name of each worker that takes actions, without that of its token."""
    return {worker["name"].split("@")[0]: worker["busy"] for worker in work(node).get("workers", []) if not worker["draining"]}


def metric(node: Node, pattern: str) -> float:
    return sum(float(line.split()[-1]) for line in get(node, "/metrics")[1].splitlines() if re.match(pattern, line))


def command(*words: str) -> str:
    done = subprocess.run([BINARY, *words], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=TIMEOUT_S)
    assert done.returncode == 0, done.stdout
    return done.stdout


def ask(node: Node, *words: str) -> str:
    return command(*words, f"--server=grpc://{HOST}:{node.port}", f"--header=x-build-key={ADMIN}")


def new_token(node: Node, name: str) -> str:
    return next(line for line in ask(node, "token", "create", name, "--expires_in=30d").splitlines() if " " not in line)


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((HOST, port)) == 0


class Deployment:
    """Three nodes, of which the first leads. `cleanup` stops all that is started here."""

    def __init__(self, name: str, cleanup: ExitStack, has_groups: bool) -> None:
        """With `has_groups`, a node's port to the bucket is also its group id, by which nft knows its packets."""
        self.name = name
        self.nodes: list[Node] = []
        self.bucket_ports: dict[Node, int] = {}
        self._controls: dict[Node, int] = {}
        self._cleanup = cleanup
        self._has_groups = has_groups
        self._folder = Path(os.environ["BBB_WORK"], "faulty", name)
        self._folder.mkdir(parents=True)
        (self._folder / "policy.toml").write_text(POLICY)
        (self._folder / "secret").touch(mode=0o600)
        (self._folder / "secret").write_text(os.urandom(32).hex())
        for _ in range(3):
            self.add_node()
        until("all nodes know all workers", lambda: all(len(busy_slots(node)) == 3 for node in self.nodes))
        assert {work(node)["scheduler"] for node in self.nodes} == {self.nodes[0].name}
        self._token = new_token(self.nodes[0], "ci/main")

    def add_node(self) -> Node:
        port, control = free_port(), free_port()
        self._haproxy(port, BUCKET_PROXY.format(host=HOST, port=port, control=control, minio=os.environ["S3_PORT"]))
        flags = [*self.bucket_flags(port), SHOW_GATES, f"--required_header=x-build-key={ADMIN}"]
        flags += [f"--policy={self._folder}/policy.toml", f"--secret_key_file={self._folder}/secret"]
        keys = " ".join(f"{name}={os.environ[name]}" for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"))
        prelude = f'export {keys} && set -- setpriv --regid={port if self._has_groups else 0} --clear-groups "$@"'
        node = Node(BINARY, self._folder / f"node-{len(self.nodes) + 1}", SLOTS, flags, prelude)
        self._equip(node)
        asyncio.run(node.start([peer for peer in self.nodes if peer.is_running]))
        self.nodes.append(node)
        self.bucket_ports[node], self._controls[node] = port, control
        return node

    def add_external_worker(self, port: int, slots: int) -> ExternalWorker:
        worker = ExternalWorker(BINARY, self._folder / "external", slots, new_token(self.nodes[0], "worker"), [SHOW_GATES])
        self._equip(worker)
        asyncio.run(worker.attach(port))
        return worker

    def add_balancer(self, mode: str, preferred: Node | None = None) -> int:
        """Runs the packaged configuration without TLS, and returns its port. A preferred node gets all calls while it is healthy."""
        port: int = free_port()
        text = re.sub(r"bind :443 .*", f"bind {HOST}:{port} proto h2", (CHECKOUT / "packaging/proxies/haproxy.cfg").read_text())
        text = re.sub(r"(?m)^ *server .*\n", "", text) + "    option allbackups\n"
        for node in self.nodes:
            text += f"    server {node.name} {HOST}:{node.port} {'' if preferred in (node, None) else 'backup'}\n"
        if mode == "tcp":
            text = re.sub(r" (check-)?proto h2", "", text).replace("mode http", "mode tcp")
        self._haproxy(port, text)
        return port

    def bucket_flags(self, port: int) -> list[str]:
        return [f"--bucket=s3://bbb/{self.name}", f"--endpoint=http://{HOST}:{port}", "--region=us-east-1"]

    def bazel_flags(self, port: int, use: str = "executor") -> list[str]:
        return [
            *(f"--{flag}=grpc://{HOST}:{port}" for flag in (f"remote_{use}", "bes_backend")),
            *(f"--{flag}=x-build-key={self._token}" for flag in ("remote_header", "bes_header")),
            "--remote_retries=15",
            "--remote_download_all",
        ]

    @contextmanager
    def refused(self, node: Node) -> Iterator[None]:
        """The bucket answers 403 to all requests of this node."""

        def refuse(value: int) -> None:
            with socket.create_connection((HOST, self._controls[node])) as control:
                control.sendall(f"experimental-mode on; set var proc.refuses int({value})\n".encode())
                assert not control.makefile().read().strip()

        refuse(1)
        try:
            yield
        finally:
            refuse(0)

    def _equip(self, node: Node) -> None:
        self._cleanup.enter_context(own_disk(node.folder / "cache"))
        self._cleanup.callback(asyncio.run, node.stop(TIMEOUT_S))

    def _haproxy(self, port: int, configuration: str) -> None:
        file = self._folder / f"haproxy-{port}.cfg"
        file.write_text(f"global\n    maxconn 500\n{configuration}")
        with file.with_suffix(".log").open("w") as log:
            process = subprocess.Popen([f"{os.environ['BBB_CLIENTS']}/proxies/programs/haproxy", "-f", file], stdout=log, stderr=log)
        self._cleanup.enter_context(process)
        self._cleanup.callback(process.terminate)
        until("HAProxy listens", lambda: process.poll() is not None or is_listening(port))
        assert process.poll() is None, file.with_suffix(".log").read_text()
