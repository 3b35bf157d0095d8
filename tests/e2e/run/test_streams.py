"""Stdin, `CI`, a closed stdout and `--timeout` reach the command."""

import asyncio
import subprocess
from pathlib import Path

import pytest

from lab.cluster import Cluster
from lab.runners import OWN_FAILURE, Checkout

SIGPIPE = 141


async def test_piped_input_reaches_the_command(checkout: Checkout) -> None:
    await checkout.here("$RUN bash <<<'exit 3'", code=3)
    await checkout.here("git ls-files | $RUN xargs -r false", code=123)
    assert (await checkout.here("$RUN cat /dev/stdin <file; : | $RUN cat")).stdout == "1\n"
    sums = await checkout.here("seq 1000000 | $RUN sha256sum; seq 1000000 | sha256sum")
    assert len(set(sums.stdout.splitlines())) == 1 and sums.stdout.count("\n") == 2
    # The input comes only after the command has begun.
    late = "mkfifo ../begun; { read _ <../begun; echo 'exit 4'; } | $RUN sh -c 'echo; bash' >../begun"
    await checkout.here(late, code=4)


async def test_input_that_the_command_does_not_read_stays_and_fails_nothing(checkout: Checkout) -> None:
    assert (await checkout.here('seq 3 | while read -r it; do $RUN echo "$it"; done')).stdout == "1\n2\n3\n"
    assert (await checkout.here('seq 2 >../list; while read -r it; do $RUN echo "$it"; done <../list')).stdout == "1\n2\n"
    assert (await checkout.here("yes | $RUN head -n 1")).stdout == "y\n"
    command = [str(checkout.binary), "run", "true"]
    with subprocess.Popen(command, cwd=checkout.folder, env=checkout.environment, stdin=subprocess.PIPE) as with_open_pipe:
        assert await asyncio.to_thread(with_open_pipe.wait) == 0


async def test_too_much_input_fails_the_call(checkout: Checkout) -> None:
    assert "more than 64 MiB of stdin" in (await checkout.here("yes | $RUN wc -c", code=OWN_FAILURE)).stderr


async def test_ci_is_passed_on(checkout: Checkout) -> None:
    assert (await checkout.here("$RUN sh -c 'echo \"<$CI>\"'; CI=true BBB_JOB=1 $RUN printenv CI")).stdout == "<>\ntrue\n"


async def test_a_closed_stdout_and_a_timeout_end_the_command(checkout: Checkout) -> None:
    endless = "sh -c 'trap \"touch ~/ended; exit\" INT; while :; do echo line; sleep 0.1; done'"
    assert (await checkout.here(f"set -o pipefail; $RUN {endless} | head -n 1", code=SIGPIPE)).stdout == "line\n"
    await checkout.shell("rm ~/ended")
    assert "after its --timeout" in (await checkout.here(f"$RUN --timeout=1s {endless}", code=124)).stderr
    await checkout.shell("rm ~/ended")
    assert "--max_action_timeout" in (await checkout.run("--timeout=1000h", "true", code=OWN_FAILURE)).stderr


@pytest.mark.parametrize("is_external", [False, True])
async def test_input_and_git_reach_a_worker_behind_another_node(cluster: Cluster, policy: Path, work: Path, is_external: bool) -> None:
    front, other = await cluster.add_nodes(0, 0 if is_external else 1, flags=[f"--policy={policy}"])
    if is_external:
        await cluster.add_external_worker(other.port, 1, "bbb_worker")
    checkout = Checkout(work / "checkout", front.url)
    checkout.environment["BBB_TOKEN"] = "bbb_dev"
    assert (await checkout.here("echo 'git show HEAD:file; exit 3' | $RUN bash", code=3)).stdout == "1\n"
    await checkout.here("mkfifo ../begun; { read _ <../begun; echo 'exit 4'; } | $RUN sh -c 'echo; bash' >../begun", code=4)
