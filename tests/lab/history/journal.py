"""Puts rows into a cluster's bucket as its nodes would, and waits for the nodes to take them in."""

import asyncio
import json
import subprocess
import time
from collections.abc import Sequence

from .. import loopback
from ..node import Node
from ..slow_bucket import NAME, PREFIX
from ..slow_cluster import SlowCluster
from ..tasks import wait_until
from .company import US

# The defaults of the Helm chart.
NODE_FLAGS = ("--memory=1GiB", "--cache_size=40GiB")
TABLE_BITS = {"invocations": 1, "actions": 8}
SEGMENT_ROWS = 3600
WRITER = "00000000000be9c4"
TIMEOUT_S = 3000
# Polling faster would add to the CPU time that is measured.
POLL_S = 1


class Journal:
    def __init__(self, cluster: SlowCluster) -> None:
        self._cluster = cluster
        self._segments = 0
        self.rows = dict.fromkeys(TABLE_BITS, 0)

    async def write(self, table: str, second: int, rows: Sequence[str]) -> None:
        day = time.strftime("%F", time.gmtime(second))
        for first in range(0, len(rows), SEGMENT_ROWS):
            text = "".join(f'{{"{table}":{{{row}}}}}\n' for row in rows[first : first + SEGMENT_ROWS])
            content = await asyncio.to_thread(subprocess.check_output, ["zstd", "-1"], input=text.encode())
            name = f"{second * US:016}_{WRITER}_{self._segments}_{day}_{TABLE_BITS[table]:x}_1.jsonl.zst"
            await self._cluster.bucket.write(f"insight/v1/journal/{name}", content)
            self._segments += 1
        self.rows[table] += len(rows)

    async def wait_for_index(self, node: Node, tables: Sequence[str] = tuple(TABLE_BITS)) -> None:
        async def has_each_row_once() -> bool:
            await asyncio.sleep(POLL_S)
            page = json.loads(await loopback.request(node.port, "/data/tables.json"))
            indexed = {table["name"]: table["rows"] for table in page["tables"]}
            return all(indexed.get(table) == self.rows[table] for table in tables)

        await wait_until(f"{node.name} has indexed {self.rows}", has_each_row_once, TIMEOUT_S)

    async def compact(self) -> tuple[float, int]:
        """Has a new node index and compact the segments. Returns its CPU time and its peak of memory."""

        async def is_empty() -> bool:
            await asyncio.sleep(POLL_S)
            listing = await loopback.request(self._cluster.bucket.port, f"/{NAME}?list-type=2&prefix={PREFIX}/insight/v1/journal/")
            return WRITER not in listing.decode()

        # The node compacts only after its restart, so that it indexes each row twice, as in a real day.
        (node,) = await self._cluster.add_nodes(0, prelude='if [ -d "$HOME/cache" ]; then export BBB_TEST_COMPACTION_SPEEDUP=600; fi')
        await self.wait_for_index(node)
        cpu_s, memory_bytes = node.cpu_s(), node.peak_memory_bytes()
        await self._cluster.restart_all()
        await wait_until("the segments are deleted", is_empty, TIMEOUT_S)
        await self.wait_for_index(node)
        used = cpu_s + node.cpu_s(), max(memory_bytes, node.peak_memory_bytes())
        await node.stop()
        return used
