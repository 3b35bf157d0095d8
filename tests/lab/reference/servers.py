"""The servers around the nodes: load balancers and Prometheus with the files that we ship, and proxies that break the bucket."""

import json
import re
import socket
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import quote

from ..loopback import CHECKOUT, HOST, free_port, is_listening
from ..settings import CLIENTS

TIMEOUT_S = 240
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
    acl refuses var(proc.refuses) -m str all
    acl refuses method,strcmp(proc.refuses) eq 0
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


class Servers:
    """`folder` has the files of `init`. `cleanup` stops all that is started here."""

    def __init__(self, folder: Path, cleanup: ExitStack) -> None:
        self.folder = folder
        self._cleanup = cleanup

    def start(self, port: int, *command: str | Path) -> None:
        log = self.folder / f"server-{port}.log"
        with log.open("w") as output:
            process = self._cleanup.enter_context(subprocess.Popen(command, cwd=self.folder, stdout=output, stderr=output))
        self._cleanup.callback(process.terminate)
        until(f"{command[0]} listens", lambda: process.poll() is not None or is_listening(port))
        assert process.poll() is None, log.read_text()

    def haproxy(self, port: int, configuration: str) -> None:
        (self.folder / f"{port}.cfg").write_text(f"global\n    maxconn 500\n{configuration}")
        self.start(port, CLIENTS / "proxies/programs/haproxy", "-f", f"{port}.cfg")

    def balancer(self, kind: str, port: int, node_ports: Sequence[int], checkout: Path = CHECKOUT, nodes_have_tls: bool = True) -> None:
        """Starts `nginx`, `haproxy`, or the latter for `tcp`, with the checkout's file and as its comments say."""
        (self.folder / "builds.pem").write_text((self.folder / "server.pem").read_text() + (self.folder / "server.key").read_text())
        text = (checkout / "packaging/proxies" / ("nginx.conf" if kind == "nginx" else "haproxy.cfg")).read_text()
        edits = {f"10.0.0.{number}:1234": f"{HOST}:{node_port}" for number, node_port in enumerate(node_ports, 1)}
        edits |= {r".*10\.0\.0\..*": "", r" :?443 ": f" {HOST}:{port} "}
        if nodes_have_tls:
            edits |= {".*proto h2.*": "", r"#(?=\w)": "", r"(_pass \w+):": r"\1s:"}
        edits |= {"/etc/ssl/(private/|builds-)": f"{self.folder}/"}
        if kind == "tcp":
            edits |= {"mode http": "mode tcp", " ssl crt .*| (check-)?alpn h2": "", " ssl ": " check-ssl "}
        for pattern, replacement in edits.items():
            text = re.sub(pattern, replacement, text)
        if kind == "nginx":
            spools = "".join(f"{name}_temp_path spool;" for name in ("client_body", "fastcgi", "proxy", "scgi", "uwsgi"))
            main = f"daemon off; master_process off; pid nginx.pid; events {{}} http {{ access_log off; {spools}\n{text}}}"
            (self.folder / "nginx.conf").write_text(main)
            self.start(port, CLIENTS / "proxies/programs/nginx", "-p", self.folder, "-e", "stderr", "-c", "nginx.conf")
        else:
            self.haproxy(port, text)


class BucketProxy:
    def __init__(self, servers: Servers, minio_port: int) -> None:
        self.port = free_port()
        self._control = free_port()
        servers.haproxy(self.port, BUCKET_PROXY.format(host=HOST, port=self.port, control=self._control, minio=minio_port))

    @contextmanager
    def refusing(self, method: str = "all") -> Iterator[None]:
        """Answers 403 to the requests with this HTTP method."""
        self._refuse(method)
        try:
            yield
        finally:
            self._refuse("none")

    def _refuse(self, method: str) -> None:
        with socket.create_connection((HOST, self._control)) as control:
            control.sendall(f"experimental-mode on; set var proc.refuses str({method})\n".encode())
            assert not control.makefile().read().strip()


class Prometheus:
    """Runs the job of `init` with the unchanged alerts. It finds the nodes in a file, as it must where they are autoscaled."""

    def __init__(self, servers: Servers) -> None:
        self._port = free_port()
        self._folder = servers.folder
        job = (self._folder / "prometheus.yml").read_text().partition("static_configs:")[0]
        intervals = "global: {scrape_interval: 5s, evaluation_interval: 5s}"
        (self._folder / "prometheus.yml").write_text(f"{job}file_sd_configs: [files: [targets.json]]\n{intervals}\n")
        flags = ["--config.file=prometheus.yml", "--storage.tsdb.path=samples", f"--web.listen-address={HOST}:{self._port}"]
        servers.start(self._port, CLIENTS / "prometheus/usr/bin/prometheus", *flags)

    def scrape(self, ports: Sequence[int]) -> None:
        (self._folder / "targets.json").write_text(json.dumps([{"targets": [f"{HOST}:{port}" for port in ports]}]))

    def values(self, label: str, query: str) -> set[str]:
        connection = HTTPConnection(HOST, self._port)
        connection.request("GET", f"/api/v1/query?query={quote(query)}", headers={"connection": "close"})
        return {series["metric"][label] for series in json.load(connection.getresponse())["data"]["result"]}

    def active(self) -> set[str]:
        """The alerts that fire if their cause lasts."""
        return self.values("alertname", "ALERTS")

    def fired(self) -> set[str]:
        return self.values("alertname", 'ALERTS{alertstate="firing"}[1h]')
