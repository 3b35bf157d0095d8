"""For the suite `year`: uses a node a year ago, kills it, and fails unless today's node removes all that has no reason to stay.

Usage: python -m lab.bucket.year BINARY CLOCK_LIBRARY FOLDER s3|folder|disk
"""

import asyncio
import hashlib
import os
import re
import struct
import sys
from pathlib import Path

from .. import loopback, tasks
from ..actions import Action
from ..build_events import publishing_events
from ..client import Client, WrongAnswer
from ..node import ExternalWorker, Node
from ..slow_bucket import NAME, PREFIX, SlowBucket, slow_bucket

DAY_S = 24 * 3600
YEAR_S = 365 * DAY_S
# Short enough that no registration in the bucket lapses. The steps of one run last longer than the hourly timers.
STEP_S = 100
STEPS_PER_RUN = 45
REAL_STEP_S = 0.2
MAX_RUNS = 8

ADMIN = "bbb_admin"
POLICY = """
[[rule]]
token = "pr/*"
rights = ["execute", "upload"]
scope = "{identity}"
[[rule]]
token = "worker/*"
rights = "work"
[[rule]]
anyone = true
rights = "events"
"""
# What exists once in a cluster, and the folders that new objects use again.
SINGLE = (
    r"v1/meta/(version|exec-root|fingerprint-key|clock|expiry/\d+|id/\w+)|v2/changed|access/v1/(changed|secret-\w+\.json)|scheduler/v1/estimates\.pb"
    r"|tools/v1/inventory\.pb|insight/v1/compactor|(\w+/v1|v1/meta(/\w+)?|insight/v1/journal)/"
)
# What a killed node can leave, which a test cannot time.
ABANDONED = ["insight/v1/inv-clock/0"]
ABANDONED_FILES = ["scheduler/v1/estimates.pb#1", "access/v1/changed#1"]


class Trial:
    def __init__(self, binary: Path, library: Path, folder: Path, store: str, bucket: SlowBucket) -> None:
        self.binary = binary
        self.folder = folder
        self.bucket = bucket
        self.disk = folder / "node/cache"
        # The folder with the objects, unless they are in S3.
        self.root = {"s3": None, "folder": folder / "bucket", "disk": self.disk}[store]
        self.wall_shift_s = 0
        self.timer_shift_s = 0
        folder.mkdir(parents=True)
        (folder / "shift").touch()
        (folder / "policy.toml").write_text(POLICY)
        flags = [f"--policy={folder}/policy.toml", f"--required_header=x-build-key={ADMIN}", "--insight_keep=90d"]
        if store != "disk":
            (folder / "secret").touch(mode=0o600)
            (folder / "secret").write_text(os.urandom(32).hex())
            flags += ["--expire_after=7d", f"--secret_key_file={folder}/secret", f"--bucket={self.root or f's3://{NAME}/{PREFIX}'}"]
        if store == "s3":
            flags += [f"--endpoint=http://{loopback.HOST}:{bucket.port}", "--region=us-east-1"]
        self.node = Node(binary, folder / "node", 0, flags, f"export LD_PRELOAD='{library}' CLOCK_SHIFT='{folder}/shift'")

    async def skip(self, seconds: int) -> None:
        self.wall_shift_s += seconds
        self.timer_shift_s += max(0, seconds)
        await self.bucket.advance_clock(seconds)
        with (self.folder / "shift").open("r+b") as file:
            file.write(struct.pack("qq", self.wall_shift_s, self.timer_shift_s))

    async def run_timers(self, steps: int) -> None:
        for _ in range(steps):
            await self.skip(STEP_S)
            # A request wakes the node, which then finds its timers due.
            await loopback.request(self.node.port, "/access/whoami")
            await asyncio.sleep(REAL_STEP_S)

    async def tokens(self, method: str, query: str) -> str:
        return (await loopback.request(self.node.port, f"/access/tokens?{query}", method, token=ADMIN)).decode().strip()

    async def read(self, key: str) -> bytes:
        return (self.root / key).read_bytes() if self.root else await self.bucket.read(key)

    async def write(self, key: str, data: bytes) -> None:
        if self.root:
            (self.root / key).parent.mkdir(parents=True, exist_ok=True)
            (self.root / key).write_bytes(data)
        else:
            await self.bucket.write(key, data)

    def files(self) -> list[tuple[str, Path]]:
        """Leaves out what a disk evicts by size, and a folder's packs, whose index has times of the kernel's clock."""
        patterns = ["access/**/*", "insight/v1/**/*", "insight/spool/**/*", "scheduler/**/*", "v1/**/*"]
        roots = {self.disk, self.root or self.disk}
        return [(str(path.relative_to(root)), path) for root in roots for pattern in patterns for path in root.glob(pattern)]

    async def stored(self) -> set[str]:
        listing = await loopback.request(self.bucket.port, f"/{NAME}?list-type=2")
        objects = re.findall(f"<Key>{PREFIX}/(.*?)</Key>", listing.decode())
        return {*objects, *(key + "/" * path.is_dir() for key, path in self.files())}

    async def build(self, number: int) -> None:
        """One build with its own token, scope, worker and instance."""
        token, of_worker = [await self.tokens("PUT", f"name={kind}/{number}&expires_in=1d") for kind in ("pr", "worker")]
        worker = ExternalWorker(self.binary, self.folder / f"w{number}", 1, of_worker, [])
        client = Client(self.node.port, token)
        try:
            await worker.attach(self.node.port)
            async with publishing_events(client):
                await client.build(Action(f"echo {number} | tee out", outputs=["out"]))
            await loopback.request(self.node.port, f"/instance-{number}/cas/{sha256('blob')}", "PUT", b"blob", token)
        finally:
            await client.close()
            await worker.stop()

    async def run(self) -> None:
        await self.skip(-YEAR_S)
        await self.node.start([])
        for number in range(2):
            await self.build(number)
        lasting, expiring = [await self.tokens("PUT", f"name=pr/leaked&expires_in={lifetime}") for lifetime in ("", "30d")]
        keys = [f"access/v1/token-{sha256(token)}.json" for token in (lasting, expiring)]
        backup = {key: await self.read(key) for key in keys}
        await self.tokens("DELETE", "name=pr/leaked")
        await self.run_timers(3)
        self.node.kill()
        for key in ABANDONED + (ABANDONED_FILES if self.root else []):
            await self.write(key, b"")
        old = {key for key in await self.stored() if not re.fullmatch(SINGLE, key)}
        print("stored a year ago:", *sorted(old), sep="\n  ")

        await self.skip(YEAR_S)
        for _, path in self.files():
            os.utime(path, (path.stat().st_mtime - YEAR_S,) * 2)
        await self.await_removal(old, staying={f"access/v1/revoked-{sha256(lasting)}.json"})

        for key, data in backup.items():
            await self.write(key, data)
        await self.node.start([])
        for token in (lasting, expiring):
            await self.expect_refusal(token)

    async def await_removal(self, old: set[str], staying: set[str]) -> None:
        for _ in range(MAX_RUNS):
            await self.node.start([])
            await self.run_timers(STEPS_PER_RUN)
            await self.node.stop()
            left = old & await self.stored()
            if left == staying:
                return
            await self.skip(2 * DAY_S)
        raise WrongAnswer(f"left: {sorted(left)}; expected: {staying}")

    async def expect_refusal(self, token: str) -> None:
        try:
            answer = await loopback.request(self.node.port, "/access/whoami", token=token)
        except OSError as error:
            if "status 401" in str(error):
                return
            raise
        raise WrongAnswer(f"a revoked token works: {answer!r}")


def sha256(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()


async def main(binary: str, library: str, folder: str, store: str) -> None:
    async with slow_bucket() as bucket:
        trial = Trial(Path(binary), Path(library), Path(folder), store, bucket)
        try:
            await trial.run()
        finally:
            if trial.node.is_running:
                await trial.node.stop()


if __name__ == "__main__":
    tasks.run(main(*sys.argv[1:]))
