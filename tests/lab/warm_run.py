"""Measures the subcommand `run` on one node without a bucket. `scripts/bench run` describes it."""

import argparse
import asyncio
import os
import resource
import statistics
import subprocess
import tempfile
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

from . import tasks
from .node import Node
from .processes import run
from .runners import SHORT_HOLD, Checkout, show_bazel, until_no_runner_is_held
from .settings import CLIENTS

EDITED = "absl/numeric/int128.cc"
# The benchmarks need a library that is not here.
TARGETS = 'kind("cc_(library|test)", //absl/...) except attr(deps, benchmark, //absl/...)'
ROUNDS = 5
ASPECT = """
def _first(target, ctx):
    is_edited = target.label.name == "int128"
    return [OutputGroupInfo(first = target[DefaultInfo].files if is_edited else depset())]

first = aspect(_first)
"""


async def until_compile(mark: Path, *command: str | Path, cwd: Path, env: dict[str, str]) -> float:
    """The seconds from the start of a build until its first compiler starts on the worker. The build runs to its end."""
    began = time.time()
    ended = await run(*command, cwd=cwd, env=env)
    starts = [float(line.split()[-1]) for line in ended.stderr.splitlines() if line.startswith(f"{mark.name} ")]
    return min(starts) - began


async def abseil(node: Node, folder: Path, tools: Path) -> None:
    # The compiler prints when it starts.
    mark = tools / "bin/compiling"
    mark.write_text(f'#!/bin/sh\necho "{mark.name} $(date +%s.%N)" >&2\nexec "$@"\n')
    mark.chmod(0o755)
    await run("cp", "-rL", CLIENTS / "abseil", folder / "abseil")
    checkout = Checkout(folder / "abseil", node.url, {".gitignore": "/bazel-*\n"}, node.binary)
    path = f"{tools}/bin:/usr/bin:/bin"
    # Bazel analyses all targets, as a CI job has it do. The aspect has it compile only the edited file.
    build = ["bazel", "build", "--copt=-wrapper", f"--copt={mark}", "--output_groups=first", "--aspects=//:first.bzl%first"]
    build.append("--target_pattern_file=targets")
    checkout.write({"first.bzl": ASPECT})
    source = checkout.folder / EDITED

    def edit() -> None:
        source.write_text(f"{source.read_text()}// {time.time_ns()}\n")

    home = folder / "home"
    home.mkdir()
    local = {"PATH": path, "HOME": str(home), "USER": "ann"}
    checkout.write({"targets": (await run("bazel", "query", TARGETS, env=local, cwd=checkout.folder)).stdout})
    await run("bazel", "shutdown", env=local, cwd=checkout.folder)
    edit()
    cold_s = await until_compile(mark, *build, f"--remote_executor={node.url}", cwd=checkout.folder, env=local)
    await run("bazel", "shutdown", env=local, cwd=checkout.folder)
    call: list[str | Path] = [node.binary, "run", f"--env=PATH={path}", "--"]
    edit()
    first_s = await until_compile(mark, *call, *build, cwd=checkout.folder, env=checkout.environment)

    async def after_edit() -> float:
        edit()
        return await until_compile(mark, *call, *build, cwd=checkout.folder, env=checkout.environment)

    warm_s = [await after_edit() for _ in range(ROUNDS)]
    next_job_s = await as_next_jobs(node, checkout, after_edit)
    print("From an edit of one line in Abseil to the start of its remote compile:")
    print(f"  a cold Bazel on the client  {cold_s:6.2f} s\n  run, in a new runner        {first_s:6.2f} s")
    print(f"  run, in a warm runner       {summary(warm_s)}\n  run, as the next job        {summary(next_job_s)}", flush=True)


async def unchanged(node: Node, folder: Path, files: int) -> None:
    texts = {f"{number // 2000}/{number // 20}/file-{number}.txt": f"{number}\n" for number in range(files)}
    checkout = Checkout(folder / "large", node.url, texts, node.binary)

    async def call() -> float:
        began = time.monotonic()
        await checkout.run("true")
        return time.monotonic() - began

    seconds = []
    for number in range(ROUNDS + 2):
        seconds.append(await call())
        # The client trusts the time of a file only once it is some seconds old.
        await asyncio.sleep(3 if number == 0 else 0)
    print(f"run -- true in a checkout of {files:,} files:\n  the first call              {seconds[0]:6.2f} s")
    print(f"  unchanged                   {summary(seconds[2:])}")
    print(f"  as the next job             {summary(await as_next_jobs(node, checkout, call))}", flush=True)


async def costs(node: Node, folder: Path, files: int) -> None:
    """Prints CPU seconds, which depend less on what else the machine does."""
    origin = Checkout(folder / "origin", node.url, binary=node.binary)
    records = (f"M 644 inline {n // 2000}/{n // 20}/file-{n}.txt\ndata 1000\n{n:999}\n" for n in range(files))
    commit = "commit refs/heads/main\ncommitter A <a@example.com> 0 +0000\ndata 0\nfrom refs/heads/main^0\n"
    subprocess.run(["git", "fast-import", "--quiet"], input=commit + "".join(records), text=True, cwd=origin.folder, check=True)

    def cpu_s() -> tuple[float, float]:
        usage = resource.getrusage(resource.RUSAGE_CHILDREN)
        return usage.ru_utime + usage.ru_stime, node.cpu_s()

    async def measure(title: str, work: Awaitable[object]) -> None:
        before = cpu_s()
        await work
        # The node measures the runner after the call, and the client trusts the time of a file only once it is some seconds old.
        await asyncio.sleep(4)
        here, there = (now - then for now, then in zip(cpu_s(), before, strict=True))
        print(f"  {title:27} {here + there:6.2f} s  ({here:.2f} here, {there:.2f} on the node)", flush=True)

    async def stored_bytes() -> int:
        return int((await run("du", "-sb", node.cache)).stdout.split()[0])

    print(f"CPU time of run -- true with {files:,} files of 1,000 bytes:")
    first, second = (origin.clone(folder / name, "--no-checkout", job="1") for name in ("first", "second"))
    await measure("git's own checkout", first.here("git reset -q --hard"))
    await measure("the first call", first.run("true"))
    await measure("unchanged", first.run("true"))
    await second.here("git reset -q --hard; sleep 3")
    await measure("from a new clone", second.run("true"))
    before = await stored_bytes()
    await second.here("echo edit >>0/0/file-0.txt; git -c user.name=A -c user.email=a@example.com -c gc.auto=0 commit -qam Edit")
    await measure("after a commit of one line", second.run("true"))
    print(f"  that commit has added {(await stored_bytes() - before) // 1000:,} kB to the node", flush=True)


async def as_next_jobs(node: Node, checkout: Checkout, measure: Callable[[], Awaitable[float]]) -> list[float]:
    """Measures the first calls of jobs that take the runner over."""
    seconds = []
    for job in range(ROUNDS):
        await until_no_runner_is_held(node)
        checkout.environment["BBB_JOB"] = str(job)
        seconds.append(await measure())
    return seconds


def summary(seconds: list[float]) -> str:
    return f"{statistics.median(seconds):6.2f} s  (median of {len(seconds)}, {min(seconds):.2f} to {max(seconds):.2f})"


async def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("binary", type=Path)
    parser.add_argument("parts", nargs="*", default=["abseil", "unchanged", "costs"])
    parser.add_argument("--files", type=int, default=100_000)
    options = parser.parse_args()
    # Actions cannot be shown a folder below /tmp.
    folder = Path(tempfile.mkdtemp(prefix="bbb-run.", dir="/var/tmp"))
    os.chmod(folder, 0o755)
    tools = folder / "tools"
    tools.mkdir()
    show_bazel(tools)
    node = Node(options.binary.resolve(), folder / "node", 2, [f"--sandbox_folder={tools}", "--cache_size=16GiB", "--memory=2GiB"], "true")
    node.environment |= SHORT_HOLD
    try:
        await node.start()
        if "abseil" in options.parts:
            await abseil(node, folder, tools)
        if "unchanged" in options.parts:
            await unchanged(node, folder, options.files)
        if "costs" in options.parts:
            await costs(node, folder, options.files)
    finally:
        await node.stop()
        subprocess.run(["sh", "-c", 'find "$0" -type d -exec chmod u+w {} + && rm -rf "$0"', folder], check=True)


if __name__ == "__main__":
    tasks.run(main())
