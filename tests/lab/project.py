"""A copy of a Bazel project, for clean builds on a cluster."""

import hashlib
import os
import re
import shutil
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

from .bazel import Bazel
from .loopback import CHECKOUT
from .processes import run

# About 100 actions in `//:some`, and over 200 in `//:every`.
LIBRARY = CHECKOUT / "tests/bazel/library"
# In the command line of each of its compiles with --config=slow.
SLOW_COMPILE = "sleep 1; exec"
LOCAL_KINDS = ("local", "linux-sandbox", "processwrapper-sandbox", "worker")
# The metadata of a result in Bazel's log of gRPC calls: the name of a worker, and then a timestamp.
WORKER_NAME = re.compile(rb"\x4a(?:[\x00-\x7f]|[\x80-\xff][\x01-\x7f])\x0a[\x01-\x3f]([\w@./-]+)[\x12\x1a]")


@dataclass(frozen=True)
class Build:
    has_passed: bool
    # How many actions ran remotely, were cache hits, and ran locally.
    remote: int
    hits: int
    local: int
    # The hash of each output, and whether it is executable.
    outputs: dict[str, tuple[str, bool]]
    workers: set[str]


class Project:
    def __init__(self, source: Path, folder: Path) -> None:
        self.folder = Path(shutil.copytree(source, folder, ignore=shutil.ignore_patterns("bazel-*")))
        self._bazel = Bazel(9, folder)

    async def build(self, url: str, *arguments: str, code: int | None = 0) -> Build:
        """A clean build by remote execution. Bazel must exit with `code`, unless that is `None`."""
        await self.bazel("clean")
        return await self.build_locally(f"--remote_executor={url}", "--spawn_strategy=remote", *arguments, code=code)

    async def build_locally(self, *arguments: str, code: int | None = 0) -> Build:
        """An incremental build, without a node unless the arguments name one."""
        calls = self.folder.with_suffix(".calls")
        calls.write_bytes(b"")
        flags = ["--color=no", "--curses=no", "--noshow_progress", "--symlink_prefix=bazel-", f"--remote_grpc_log={calls}"]
        finished = await run(*self._bazel.command, "build", *flags, *arguments, code=code, cwd=self.folder, env=self._bazel.environment)
        print(*re.findall(r"(?m)^(?:ERROR|INFO: \d+ process).*", finished.stderr)[:3], sep="\n")
        summary = re.search(r"(?m)^INFO: \d+ process(?:es)?[:.](.*)", finished.stderr)
        assert summary or finished.code, finished.stderr
        counts = Counter({kind: int(count) for count, kind in re.findall(r"(\d+) ([^,.]+)", summary[1] if summary else "")})
        local = sum(counts[kind] for kind in LOCAL_KINDS)
        workers = {name.decode() for name in WORKER_NAME.findall(calls.read_bytes())}
        outputs = self._outputs()
        assert outputs or finished.code or "--remote_download_minimal" in arguments
        return Build(finished.code == 0, counts["remote"], counts["remote cache hit"], local, outputs, workers)

    async def bazel(self, *arguments: str) -> str:
        return (await run(*self._bazel.command, *arguments, cwd=self.folder, env=self._bazel.environment)).stdout

    def _outputs(self) -> dict[str, tuple[str, bool]]:
        """Without the runfiles trees and manifests, which Bazel writes itself."""
        outputs, root = {}, self.folder / "bazel-bin"
        for folder, folders, names in os.walk(root, followlinks=True):
            folders[:] = [name for name in folders if not name.endswith(".runfiles")]
            for path in (Path(folder, name) for name in names if not name.endswith((".runfiles_manifest", "MANIFEST"))):
                if path.is_file():
                    outputs[str(path.relative_to(root))] = (hashlib.sha256(path.read_bytes()).hexdigest(), os.access(path, os.X_OK))
        return outputs
