"""What a node does on each third-party server."""

# mypy: allow-untyped-decorators

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab.buckets import KEYS, NAME, S3Server, s3_server
from lab.cluster import Cluster
from lab.ledger import Ledger
from lab.loopback import HOST, free_port


@pytest.fixture(params=["moto", "minio", "garage"])
def bucket(request: pytest.FixtureRequest, work: Path) -> Iterator[S3Server]:
    with s3_server(request.param, work / "s3") as server:
        yield server


async def test_a_wrong_setting_ends_the_start_with_one_line_that_names_it(cluster: Cluster, bucket: S3Server) -> None:
    async def assert_refused(cause: str, *flags: str, **variables: str) -> None:
        node = cluster.new_node(0, flags)
        node.environment |= variables
        refusal = await node.refusal()
        assert refusal.code == 1
        [line] = re.findall("(?m)^buildbuildbuild: .*", refusal.stderr)
        assert cause in line

    await assert_refused("nosuch", "--bucket=nosuch")
    nobody = f"http://{HOST}:{free_port()}"
    await assert_refused(nobody, f"--endpoint={nobody}")
    # moto takes any key, and MinIO any region.
    if bucket.kind != "moto":
        await assert_refused(NAME, AWS_SECRET_ACCESS_KEY="1" + KEYS["AWS_SECRET_ACCESS_KEY"][1:])
        await assert_refused(NAME, AWS_ACCESS_KEY_ID="GK" + "0" * 24)
    if bucket.kind == "garage":
        await assert_refused(NAME, "--region=eu-nowhere-1")


async def test_nodes_without_a_cluster_read_each_others_writes(cluster: Cluster, ledger: Ledger, seed: int) -> None:
    one, two = await cluster.add_lone_node(2), await cluster.add_lone_node(2, "--compress=false")
    await ledger.write(one, seed, 40)
    served = await ledger.verify(two)
    assert (served.blobs, served.results) == (ledger.count("blob"), ledger.count("result"))
    await ledger.write(two, seed + 1, 40)
    await ledger.verify(one)
    await cluster.stop_all()
    [listed] = re.findall(r"The index lists (\d+) ", (await cluster.bucket_command("check")).stdout)
    assert int(listed) >= ledger.count()
