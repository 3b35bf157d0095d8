"""`--platform` chooses a runner's worker and memory."""

import platform
from pathlib import Path

import pytest

from lab.cluster import Cluster
from lab.node import Node
from lab.runners import COLD_START, OWN_FAILURE, SHORT_HOLD, Checkout, until_no_runner_is_held

pytestmark = pytest.mark.release


async def test_the_pool_chooses_the_worker_and_other_values_get_another_runner(cluster: Cluster, work: Path) -> None:
    cluster.environment |= SHORT_HOLD
    small, large = await cluster.add_node(1, "--pool=small"), await cluster.add_node(1, "--pool=large")
    checkout = Checkout(work / "checkout", small.url)
    arch = f"--platform=arch={platform.machine()}"
    assert f"{COLD_START} on {small.name}" in (await checkout.run("--platform=Pool=small", "true")).stderr
    for more in ((), (arch,), ("--platform=memory=256MiB",), ("--platform=memory=300MiB",)):
        await until_no_runner_is_held(small)
        assert f"{COLD_START} on {large.name}" in (await checkout.run("--platform=Pool=large", *more, "true")).stderr
    again = await checkout.shell("cat ~/.bazelrc", arch, "--platform=Pool=large")
    assert COLD_START not in again.stderr and f"--remote_default_exec_properties=Arch={platform.machine()}" in again.stdout


async def test_the_memory_is_a_limit(checkout: Checkout, node: Node) -> None:
    if "limits memory" not in node.log():
        pytest.skip("the node cannot make cgroups")
    # The program keeps its one line in memory.
    hog = "head -c 200M /dev/zero | tail -n 1 >/dev/null"
    await checkout.shell(hog, "--platform=memory=900MiB")
    assert "memory" in (await checkout.shell(hog, "--platform=memory=64MiB", code=OWN_FAILURE)).stderr


@pytest.mark.parametrize(("value", "named"), [("Arch=riscv64", "riscv64"), ("Pool=absent", "absent"), ("memory=900000GiB", "900000")])
async def test_a_value_that_no_worker_has_is_named(checkout: Checkout, value: str, named: str) -> None:
    ended = await checkout.run(f"--platform={value}", "true", code=OWN_FAILURE)
    assert "no worker" in ended.stderr and named in ended.stderr


async def test_other_properties_are_refused(work: Path) -> None:
    checkout = Checkout(work / "checkout", "grpc://127.0.0.1:9")
    for value in ("bbb-run-job=other", "container-image=none", "env-secrets=A", "Arc=arm64"):
        assert "must be Arch, Pool or memory" in (await checkout.run(f"--platform={value}", "true", code=2)).stderr
    assert "memory=8GiB" in (await checkout.run("--platform=memory=8", "true", code=2)).stderr
    assert "give a value" in (await checkout.run("--platform=Pool", "true", code=2)).stderr
