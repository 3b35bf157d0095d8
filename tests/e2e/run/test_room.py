"""What runners take from a worker, and what they leave."""

import asyncio
import json
import os
import re
import subprocess
from pathlib import Path

import pytest

from lab.actions import Action
from lab.cluster import Cluster
from lab.node import Node
from lab.runners import COLD_START, DAEMON, LOST_RUNNER, OWN_FAILURE, SHORT_HOLD, Checkout, show
from lab.settings import BINARY, by_length
from lab.tasks import wait_until

MAX_IDLE_RUNNERS = 16


async def runners(node: Node) -> list[dict[str, object]]:
    return list(json.loads((await node.get("/status.json"))[1])["runners"])


async def has_runners(node: Node, count: int) -> bool:
    return len(await runners(node)) == count


async def test_ten_calls_that_wait_for_actions_end_on_two_slots(cluster: Cluster, work: Path, gates: Path) -> None:
    node = await cluster.add_node(2, f"--sandbox_folder={gates}")
    bench = show(BINARY, gates / "buildbuildbuild")
    checkout = Checkout(work / "checkout", node.url)
    # The command fails in a runner that another call is using.
    actions = f"{bench} bench $BBB_SERVER --only=execute-noop --runs=1 --count=8 --concurrency=4 --duration=600"
    script = f"mkdir ~/in-use; {actions}; rmdir ~/in-use"
    ended = await asyncio.gather(*(checkout.shell(script) for _ in range(10)))
    assert 1 <= sum(COLD_START in it.stderr for it in ended) <= 2


async def test_many_calls_leave_nothing_beyond_the_limits(cluster: Cluster, work: Path) -> None:
    cluster.environment |= SHORT_HOLD
    node = await cluster.add_node(1)
    checkout = Checkout(work / "checkout", node.url)

    def leftovers() -> tuple[int, int, int]:
        # The node opens its index of builds when it first needs that.
        found = subprocess.run(["find", f"/proc/{node.pid}/fd", "!", "-lname", "*/insight/*"], capture_output=True)
        return found.stdout.count(b"\n"), len(Path(f"/proc/{node.pid}/mounts").read_text().splitlines()), daemons()

    def daemons() -> int:
        return int(subprocess.run(["pgrep", "-cfx", "sleep 4321"], capture_output=True, text=True).stdout)

    async def fill(calls: int) -> None:
        for number in range(calls):
            checkout.git("config", "remote.origin.url", f"https://example.com/{number // 3}")
            await checkout.shell(f"test -e ~/started || {{ touch ~/started; {DAEMON} }}")
        await wait_until("only the newest runners are left", lambda: daemons() == MAX_IDLE_RUNNERS, 60)

    await fill(3 * MAX_IDLE_RUNNERS)
    descriptors, mounts, _ = leftovers()
    await fill(by_length(100, 1000))
    await wait_until("the node holds no more than before", lambda: leftovers() <= (descriptors, mounts, MAX_IDLE_RUNNERS), 60)
    await wait_until("their folders are gone", lambda: len(list(node.cache.glob("actions/*/root/started"))) == MAX_IDLE_RUNNERS, 60)
    await wait_until("only those are listed", lambda: has_runners(node, MAX_IDLE_RUNNERS), 60)
    assert leftovers()[1] == mounts
    # Idle runners hold up no drain.
    await node.stop(timeout_s=60)
    assert daemons() == 0 and not list(node.cache.glob("actions/*/root/started"))


async def test_idle_runners_count_against_the_cache_size(cluster: Cluster, work: Path) -> None:
    node = await cluster.add_node(1, "--cache_size=256MiB")
    checkout = Checkout(work / "checkout", node.url)
    for name in ("first", "second", "third"):
        checkout.git("config", "remote.origin.url", f"https://example.com/{name}")
        await checkout.shell("head -c 100M /dev/urandom >~/large")
    await wait_until("a runner is evicted", lambda: has_runners(node, 2), 60)
    await wait_until("its files are gone", lambda: len(list(node.cache.glob("actions/*/root/large"))) == 2, 60)
    assert COLD_START not in (await checkout.shell("test -s ~/large")).stderr


async def test_a_runner_that_a_ci_job_holds_is_not_evicted(cluster: Cluster, work: Path) -> None:
    node = await cluster.add_node(1, "--cache_size=128MiB")
    origin = Checkout(work / "origin", node.url)
    job = origin.clone(work / "job", job="1")
    await job.shell("head -c 20M /dev/urandom >~/large")
    for _ in range(8):
        await cluster.client(node).write(os.urandom(20 << 20))
    await job.shell("test -s ~/large")


async def test_a_limit_that_ends_a_call_is_named(cluster: Cluster, work: Path) -> None:
    checkout = Checkout(work / "checkout", (await cluster.add_node(1, "--cache_size=256MiB")).url)
    printed = await checkout.here("$RUN sh -c 'yes | head -c 80M' >/dev/null", code=OWN_FAILURE)
    assert "printed more than 64 MiB" in printed.stderr
    written = await checkout.shell("head -c 200M /dev/urandom >large; sleep 600", code=OWN_FAILURE)
    assert "--cache_size" in written.stderr


@pytest.mark.parametrize("job, code", [("", 0), ("1", OWN_FAILURE)])
async def test_a_runner_that_cannot_start_a_command_is_replaced_outside_of_ci(checkout: Checkout, job: str, code: int) -> None:
    checkout.environment |= {"BBB_JOB": job} if job else {}
    await checkout.shell("touch ~/first")
    await checkout.run("perl", "-e", "while (defined(my $pid = fork)) { exec 'sleep', 600 unless $pid }")
    after = await checkout.shell("test -e ~/first && echo same runner || echo new runner", code=code)
    assert LOST_RUNNER in after.stderr and "cannot start another process" in after.stderr
    assert after.stdout == ("" if job else "new runner\n")


async def test_an_idle_runner_gives_its_memory_to_an_action(checkout: Checkout, cluster: Cluster, node: Node) -> None:
    hog = "import time; held = b'x' * (400 << 20); open('/tmp/held', 'w'); time.sleep(4321)"
    await checkout.shell(f'setsid python3 -c "{hog}" >/dev/null 2>&1 & until [ -e /tmp/held ]; do sleep 0.1; done')
    client = cluster.client(node)

    def needing(memory: str) -> Action:
        return Action("true", platform={"EstimatedMemory": memory})

    await client.build(needing("1MiB"))
    await client.upload_inputs([needing("1000TiB")])
    refusal = (await client.response_to(needing("1000TiB"))).status.message
    [offered_gib] = re.findall(r"it has memory=([\d.]+)GiB", refusal)
    assert node.runs("time.sleep(4321)")
    await client.build(needing(f"{float(offered_gib) - 0.1:.1f}GiB"))
    await wait_until("the runner has ended", lambda: not node.runs("time.sleep(4321)"), 60)
