"""Saves of `run` with a slow bucket."""

from pathlib import Path

import pytest

from lab.buckets import Proxy
from lab.cluster import Cluster
from lab.runners import Checkout, until_saved, until_spares
from lab.settings import by_length

pytestmark = [pytest.mark.release, pytest.mark.alone]

KEEP = "--keep=~/.cache"
SUM = "cat ~/.cache/* | sha256sum"


@pytest.mark.parametrize("writes_back", [False, True])
async def test_a_job_ends_before_its_save_is_stored_and_new_machines_start_from_it(
    cluster: Cluster, proxy: Proxy, work: Path, writes_back: bool
) -> None:
    count = by_length(3, 22)
    cluster.flags = [it for it in cluster.flags if not it.startswith("--write_back")] + [f"--write_back={str(writes_back).lower()}"]
    nodes = await cluster.add_nodes(*[1] * count)
    origin = Checkout(work / "origin", nodes[-1].url)
    main = origin.clone(work / "main", job="main")
    fill = "mkdir ~/.cache; cd ~/.cache; head -c 60M /dev/urandom | split -b 100K - large; head -c 1M /dev/urandom | split -b 1K - small"
    expected = (await main.shell(f"{fill}; {SUM}", KEEP)).stdout
    proxy.inject("latency_ms=600")
    saved = await until_saved(main, main.run(KEEP, "--save", "true"), 300)
    # With write-back, the upload does not wait for the bucket either, and may be done already.
    assert writes_back or "in the background" in saved.stderr
    await until_spares(nodes[0], count, 300)
    await cluster.stop_all()
    nodes = await cluster.add_nodes(1, 1)
    origin.environment["BBB_SERVER"] = nodes[0].url
    assert (await origin.clone(work / "pull-request", job="pull-request").shell(SUM, KEEP)).stdout == expected
