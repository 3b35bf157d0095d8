"""Corrupt items of packs are never served. They are logged, leave the index, and can be uploaded again."""

# mypy: allow-untyped-decorators

import pytest

from lab.buckets import S3Server
from lab.cluster import Cluster
from lab.ledger import Ledger
from lab.node import Node
from lab.packs import Entry
from lab.tasks import wait_until


def choose_victims(entries: list[Entry]) -> list[Entry]:
    """Two results, a chunk each of two large blobs, and five small blobs."""
    items = {entry.key: entry for entry in sorted(entries, key=lambda it: it.key) if entry.value == "packed" and entry.length > 40}
    # The pack with a blob's list of chunks records a use of each chunk.
    uses = [entry for entry in entries if entry.value == "use"]
    lists = {entry.pack for entry in entries if entry.value == "chunked"}
    chunk_by_list = {use.pack: items[use.key] for use in uses if use.pack in lists}
    chunks = {use.key for use in uses}
    results = [item for item in items.values() if item.kind == "result"]
    small = [item for item in items.values() if item.kind != "result" and item.key not in chunks]
    return [*results[:2], *list(chunk_by_list.values())[:2], *small[:5]]


@pytest.mark.warns("BUCKET_IS_DAMAGED")
async def test_damaged_items_are_found_dropped_and_restored(cluster: Cluster, garage: S3Server, ledger: Ledger, seed: int) -> None:
    async def write_all(node: Node) -> None:
        await ledger.write(node, seed + 5, 60)
        await ledger.write(node, seed + 6, 2, f"--blob_bytes={6 << 20}", "--concurrency=1")

    def are_logged() -> bool:
        warnings = "".join(line for line in finder.log().splitlines() if " WARN " in line)
        return all(victim.pack in warnings for victim in victims)

    def are_deleted() -> bool:
        return {victim.key for victim in victims} <= {entry.key for entry in garage.pack_entries() if entry.value == "deleted"}

    await write_all(await cluster.add_node(2))
    await cluster.stop_all()
    victims = choose_victims(garage.pack_entries())
    assert len(victims) == 9
    for victim in victims:
        pack, middle = garage.get(victim.pack), victim.offset + victim.length // 2
        garage.put(victim.pack, pack[:middle] + b"DAMAGE" + pack[middle + 6 :])
    assert (await cluster.bucket_command("check", code=1)).output.count("has a wrong checksum\n") == 9

    finder = await cluster.add_node(2)
    first = await ledger.try_verify(finder)
    assert first.errors.count(": Unavailable: ") == 9
    assert "WRONG BYTES" not in first.errors
    assert first.blobs == ledger.count("blob", "sized") - 7
    await wait_until("the log names their packs", are_logged, 30)
    await wait_until("they leave the index", are_deleted, 30)

    # The client prints at most 20 failures, so blobs and results take turns.
    errors = (await ledger.only("blob", "sized").try_verify(finder)).errors
    assert (errors.count(": NotFound: "), errors.count("FindMissingBlobs says")) == (7, 7)
    # A result may also be missing because one of its blobs is.
    assert (await ledger.only("result").try_verify(finder)).errors.count(": NotFound: ") >= 2
    await write_all(finder)
    await ledger.verify(await cluster.replace_all(2))
    await cluster.stop_all()
    await cluster.bucket_command("check")
