"""A copy of the example, with its own daemon of Buck2."""

import hashlib
import json
import os
import re
import shutil
import subprocess
from collections import Counter
from pathlib import Path

from lab.loopback import CHECKOUT

TIMEOUT_S = 600
LOCAL = "--local-only --no-remote-cache"
REMOTE = "--remote-only"


class Project:
    def __init__(self, home: Path) -> None:
        self.folder = home / "project"
        self.environment = {"PATH": "/usr/local/bin:/usr/bin:/bin", "HOME": str(home)}
        shutil.copytree(CHECKOUT / "examples/buck2", self.folder, ignore=shutil.ignore_patterns("buck-out"))

    def append(self, path: str, text: str) -> None:
        (self.folder / path).parent.mkdir(parents=True, exist_ok=True)
        with (self.folder / path).open("a") as file:
            file.write(text + "\n")

    def genrule(self, name: str, command: str, attributes: str = "") -> None:
        self.append("BUCK", f"genrule(name = {name!r}, out = 'out', cmd = {command!r}, {attributes})")

    def run(self, script: str, fails: bool = False) -> str:
        """Returns stdout and stderr, without colours."""
        command = ["bash", "-ec", f"exec 2>&1\n{script}"]
        done = subprocess.run(command, cwd=self.folder, env=self.environment, input="", capture_output=True, text=True, timeout=TIMEOUT_S)
        assert bool(done.returncode) == fails, f"{script}\n{done.stdout}"
        return re.sub(r"\x1b\[[\d;]*m", "", done.stdout)

    def text(self, arguments: str) -> str:
        """Builds one target, and returns its output."""
        self.run(f"buck2 build {arguments} --out ../out")
        return (self.folder.parent / "out").read_text()

    def outputs(self, arguments: str) -> dict[str, str]:
        """Builds from scratch, and describes each output by its path."""
        self.run(f"buck2 clean && buck2 build {arguments} --show-json-output >../outputs")
        roots = [self.folder / path for path in json.loads((self.folder.parent / "outputs").read_text()).values() if path]
        return {str(path.relative_to(self.folder)): describe(path) for root in roots for path in [root, *root.rglob("*")]}

    def executors(self) -> Counter[str]:
        """How many commands of the last build came from `Local`, `Re` and `Cache`."""
        lines = self.run("buck2 log what-ran --format=json 2>/dev/null").splitlines()
        return Counter(json.loads(line)["reproducer"]["executor"] for line in lines)

    def verdicts(self, arguments: str) -> dict[str, str]:
        """Runs tests of which at least one fails."""
        output = self.run(f"buck2 test --unstable-allow-all-tests-on-re {arguments}", fails=True)
        found = {name: verdict for verdict, name in re.findall(r"(Pass|Fail|Timeout): root//\S*:(\w+)", output)}
        assert found, output
        return found


def describe(path: Path) -> str:
    link = f"-> {os.readlink(path)} " if path.is_symlink() else ""
    if path.is_dir():
        return f"{link}folder"
    return f"{link}{hashlib.sha256(path.read_bytes()).hexdigest()} {os.access(path, os.X_OK)}"
