"""Two days of generated builds, which a node compacts to Parquet files."""

import asyncio
import json
import os
import random
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from lab import loopback, tasks
from lab.node import Node

TIMEOUT_S = 300
LARGE_DAY = datetime.now(UTC).replace(hour=12, minute=0, second=0, microsecond=0) - timedelta(days=1)
# The start and the number of rows in `actions` of each segment, by round of compaction. The first round makes a day.parquet of more than
# 1 MiB. The others add less than a 16th of that, so each makes a sealed file. The query box must be able to see all rows.
ROUNDS = [
    [(LARGE_DAY - timedelta(days=1), 400), (LARGE_DAY, 20_000)],
    [(LARGE_DAY + timedelta(hours=1), 300)],
    [(LARGE_DAY + timedelta(hours=2), 300)],
]
ACTION_ROWS = sum(count for segments in ROUNDS for _, count in segments)
# The bits of `invocations` and `actions` in a segment's name.
TABLE_BITS = 0b1001


@dataclass(frozen=True)
class Bucket:
    files: Any  # A file system of PyArrow.
    path: str
    flags: list[str]

    def names(self, folder: str) -> list[str]:
        from pyarrow.fs import FileSelector

        selector = FileSelector(f"{self.path}/insight/v1/{folder}", allow_not_found=True)
        return sorted(file.base_name for file in self.files.get_file_info(selector))

    def add_segment(self, start: datetime, count: int) -> None:
        start_us = int(start.timestamp()) * 10**6
        name = f"{time.time_ns() // 1000:016}_{start_us:016x}_0_{start:%F}_{TABLE_BITS:x}_1.jsonl.zst"
        # The compactor finds the invocation only in JSON without spaces, as nodes write it.
        lines = "".join(json.dumps(row, separators=(",", ":")) + "\n" for row in rows(start_us, count))
        with self.files.open_output_stream(f"{self.path}/insight/v1/journal/{name}", compression="zstd") as segment:
            segment.write(lines.encode())

    def is_compacted(self) -> bool:
        """Ignores the node's own segments, which have a higher schema version."""
        return not any(name.endswith("_1.jsonl.zst") for name in self.names("journal"))


def rows(start_us: int, count: int) -> Iterator[dict[str, object]]:
    """The builds overlap, so only sorting separates them. The example queries have no ties, which engines would order differently."""
    dice = random.Random(start_us)
    builds = [str(uuid.UUID(int=dice.getrandbits(128))) for _ in range(20)]
    for number, build in enumerate(builds):
        result = {"status": "failed" if number < 7 else "passed", "branch": "main" if number % 3 else "größe"}
        yield {"invocations": {"ts": start_us + count, "started": start_us, "invocation": build, "truncated": number == 0, **result}}
    for number in range(count):
        target = dice.randrange(30)
        row = {
            "ts": start_us + number,
            "invocation": dice.choice(builds),
            "target": f"//lib:part{target}",
            "mnemonic": dice.choice(["CppCompile", "CppLink", "Javac"]),
            "action": f"{dice.randbytes(32).hex()}/140",
            "config": dice.randbytes(32).hex(),
            "outcome": dice.choice(["hit", "hit", "miss", "executed"]),
        }
        if row["outcome"] == "executed":
            row |= {"exit_code": 0, "exec_us": dice.randrange(10**7), "max_rss_bytes": target << 28}
        yield {"actions": row}


def wait_for(what: str, condition: Callable[[], bool]) -> None:
    tasks.wait_for(what, condition, TIMEOUT_S, poll_s=0.5)


def page(node: Node, path: str, **parameters: str) -> dict[str, Any]:
    return dict(json.loads(asyncio.run(loopback.request(node.port, f"{path}.json?{urlencode(parameters)}"))))


@contextmanager
def running(bucket: Bucket, folder: Path, speedup: int) -> Iterator[Node]:
    keys = " ".join(f"{name}={os.environ[name]}" for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"))
    node = Node(Path(os.environ["BBB_BINARY"]), folder, 0, bucket.flags, f"export {keys} BBB_TEST_COMPACTION_SPEEDUP={speedup}")
    try:
        asyncio.run(node.start([]))
        yield node
    finally:
        asyncio.run(node.stop())


@contextmanager
def node_with_history(bucket: Bucket, folder: Path) -> Iterator[Node]:
    for segments in ROUNDS:
        # No node runs meanwhile: in a folder, it could see half of a segment.
        for start, count in segments:
            bucket.add_segment(start, count)
        with running(bucket, folder / "compactor", speedup=600):
            wait_for("the segments are compacted", bucket.is_compacted)
    names = bucket.names(f"tables/actions/dt={LARGE_DAY:%F}")
    assert [name.partition("-")[0] for name in names] == ["day.parquet", "sealed", "sealed"], names

    def has_loaded() -> bool:
        return any(table["rows"] == ACTION_ROWS for table in page(node, "/data/tables")["tables"])

    # At the usual pace, no file is replaced while an engine reads it.
    with running(bucket, folder / "reader", speedup=1) as node:
        wait_for("the node has loaded all rows", has_loaded)
        yield node
