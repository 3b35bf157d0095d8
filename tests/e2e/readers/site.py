"""The cluster of `init`, and the requests of a browser."""

import asyncio
import json
import ssl
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlencode

from lab.init_files import admin_variables
from lab.loopback import HOST, free_port
from lab.node import Node
from lab.reference.deployment import TlsNode
from lab.settings import BINARY
from lab.tasks import wait_for

Headers = dict[str, str]
PARTNER_RULE = '\n[[rule]]\ntoken = "partner/*"\ninstances = ["partner"]\nrights = ["execute", "events", "pages"]\n'


@dataclass(frozen=True)
class Answer:
    status: int
    body: bytes
    # The name and the value of the cookie that it sets.
    cookie: str

    @property
    def text(self) -> str:
        return self.body.decode(errors="replace")


class Site:
    def __init__(self, folder: Path, flags: Sequence[str]) -> None:
        self.folder = folder
        port = free_port()
        self.run("init", f"--dir={folder}/init", f"--listen={HOST}", f"--port={port}", f"--bucket={folder}/bucket", *flags)
        with (folder / "init/policy.toml").open("a") as policy:
            policy.write(PARTNER_RULE)
        self.admin = admin_variables(folder / "init")
        self.secret = self.admin["BBB_TOKEN"]
        ca = self.admin["BBB_TLS_CERTIFICATE"]
        self._tls = ssl.create_default_context(cafile=ca) if ca else None
        settings = [f"--config={folder}/init/this-machine.env", "--drain_timeout=1s", "--memory=1GiB"]
        kind = TlsNode if ca else Node
        self.nodes = [kind(BINARY, folder / name, 2, settings, "true", own) for name, own in [("first", port), ("second", 0)]]
        for node in self.nodes:
            node.headers = {"x-build-key": self.secret}

    def start(self, node: Node) -> None:
        asyncio.run(node.start())
        running = [it for it in self.nodes if it.is_running]

        def has_formed() -> bool:
            answers = [self.ask("/cluster", node.headers, node=it) for it in running]
            return all(it.status == 200 and len(json.loads(it.body)["members"]) == len(running) for it in answers)

        wait_for("the nodes know each other", has_formed, 120)

    def restart(self, node: Node) -> None:
        asyncio.run(node.stop())
        self.start(node)

    def run(self, *words: str, variables: Headers | None = None, stdin: str = "") -> str:
        self.folder.mkdir(parents=True, exist_ok=True)
        environment = {"HOME": str(self.folder), **(variables or {})}
        done = subprocess.run([BINARY, *words], env=environment, cwd=self.folder, input=stdin, capture_output=True, text=True)
        assert done.returncode == 0, done
        return done.stdout

    def token(self, name: str) -> str:
        return self.run("token", "create", name, variables=self.admin).strip()

    def ask(self, path: str, headers: Headers, form: str | None = None, node: Node | None = None) -> Answer:
        """With a `form`, the method is POST. Follows no redirect."""
        port = (node or self.nodes[0]).port
        with closing(HTTPSConnection(HOST, port, context=self._tls) if self._tls else HTTPConnection(HOST, port)) as connection:
            connection.request("GET" if form is None else "POST", path, form, {"accept": "text/html", **headers})
            response = connection.getresponse()
            return Answer(response.status, response.read(), response.getheader("set-cookie", "").split(";")[0])

    def json(self, path: str, headers: Headers | None = None) -> dict[str, Any]:
        """As an administrator, unless there are `headers`."""
        answer = self.ask(path, headers or {"x-build-key": self.secret})
        assert answer.status == 200, (path, answer)
        return dict(json.loads(answer.body))

    def sql(self, text: str) -> list[list[Any]]:
        return list(self.json(f"/data.json?q={quote(text)}")["answer"]["rows"])

    def sign_in(self, value: str, node: Node | None = None) -> Headers:
        answer = self.ask("/login", {}, urlencode({"value": value}), node)
        assert answer.status == 303, answer
        return {"cookie": answer.cookie}

    def sign_out(self, session: Headers, node: Node | None = None) -> None:
        assert self.ask("/logout", session, "", node).status == 303

    def share(self, build: str, node: Node | None = None) -> str:
        """The path and the query of a share link."""
        url = str(json.loads(self.ask(f"/share/{build}.json", {"x-build-key": self.secret}, node=node).body)["url"])
        return url[url.index("/i/") :]

    def guest(self, link: str) -> Headers:
        answer = self.ask(link, {})
        assert answer.status == 200, answer
        return {"cookie": answer.cookie}


@contextmanager
def running_site(folder: Path, *flags: str) -> Iterator[Site]:
    site = Site(folder, flags)
    try:
        for node in site.nodes:
            site.start(node)
        yield site
    finally:
        for node in site.nodes:
            if node.is_running:
                node.kill()
