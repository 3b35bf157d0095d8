"""The reader's machine: an empty home, and the example as the current folder. Closing it ends its processes and removes its mounts."""

import json
import os
import shutil
import subprocess
import uuid
from contextlib import ExitStack
from itertools import count
from pathlib import Path
from typing import Any
from urllib.parse import quote

from lab.loopback import CHECKOUT
from lab.tasks import wait_for

from .job import Job

SERVES = r"(?m)^listens on|Attached to the cluster"
EXECUTOR = "--remote_executor=grpc://HOST:1234"


class Machine(ExitStack):
    def __init__(self, home: Path) -> None:
        super().__init__()
        assert Path("/etc/hosts").samefile(Path(os.environ["BBB_WORK"], "hosts")), "this needs the suite's own mounts"
        self.home = home
        self.environment = {"PATH": os.environ["PATH"], "HOME": str(home), "USER": "dev1", "AWS_EC2_METADATA_DISABLED": "true"}
        self._job_numbers = count(1)
        # All tests have the same path, so that Bazel keeps its server.
        self.folder = Path(os.environ["BBB_WORK"], "examples/primes")
        subprocess.run(["rm", "-rf", *self.folder.glob("*")], check=True)
        self.copy("examples/primes")

    # Files and tools

    def copy(self, folder: str) -> None:
        """Copies the contents of a folder of the repository into the current one."""
        shutil.copytree(CHECKOUT / folder, self.folder, ignore=shutil.ignore_patterns("bazel-*"), dirs_exist_ok=True)

    def append(self, path: str, text: str) -> None:
        (self.folder / path).parent.mkdir(parents=True, exist_ok=True)
        with (self.folder / path).open("a") as file:
            file.write(text)

    def read(self, path: str) -> str:
        return (self.folder / path).read_text()

    def replace_folder(self, path: str) -> None:
        """Mounts an empty folder over one of the system, so that commands can write there."""
        assert not any(needed.is_relative_to(path) for needed in (CHECKOUT, self.home)), f"the suite cannot run below {path}"
        subprocess.run(["mount", "-t", "tmpfs", "-o", "mode=755", "manual", path], check=True)
        self.callback(subprocess.run, ["umount", "--lazy", path], check=True)

    def add_tools(self, *folders: str) -> None:
        """Puts folders of the installed clients on the PATH."""
        for folder in folders:
            self.environment["PATH"] = f"{os.environ['BBB_CLIENTS']}/{folder}:{self.environment['PATH']}"

    # Commands

    def spawn(self, script: str) -> Job:
        job = Job(script, self.folder, self.environment, self.home / f"{next(self._job_numbers)}.log")
        self.callback(job.stop)
        return job

    def run(self, script: str) -> str:
        """Returns the output. Raises `Failed` at the first command that fails."""
        return self.spawn(script).wait()

    def repeat(self, command: str, until: str) -> None:
        """Runs a command again and again, even if it fails, until it prints this text."""
        wait_for(f"'{command}' prints '{until}'", lambda: until in self.run(f"{command} || true"))

    def start(self, script: str) -> Job:
        """Runs a script that starts a node or a worker, and waits until that serves."""
        job = self.spawn(script)
        job.expect(SERVES)
        return job

    # What many pages presume

    def node(self, *flags: str, slots: int = 2) -> Job:
        """Starts a node that answers at every printed host."""
        return self.start(f"buildbuildbuild --listen=0.0.0.0 --worker_slots={slots} {' '.join(flags)}")

    def build(self, *flags: str) -> str:
        """Lets Bazel build one action that no cache has."""
        return self.run(f"bazel build //:table --action_env=NEW={uuid.uuid4()} {' '.join(flags)}")

    def curl(self, path: str, *options: str, token: str = "$BBB_TOKEN") -> str:
        """Calls the reference cluster."""
        access = f'--cacert "$BBB_TLS_CERTIFICATE" -H "x-build-key: {token}"'
        return self.run(f"curl -sS {access} {' '.join(options)} 'https://builds.example.com{path}'")

    def query(self, sql: str) -> list[list[Any]]:
        """Asks the reference cluster about its history."""
        page = self.curl(f"/data.json?q={quote(sql)}", "--fail-with-body")
        rows: list[list[Any]] = json.loads(page)["answer"]["rows"]
        return rows
