"""Each feature with many or large files. `scripts/bench sizes` describes it."""

import asyncio
import http.client
import os
import resource
import shutil
import subprocess
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path

from . import runner
from .actions import Action
from .loopback import HOST
from .runner import Experiment, Run
from .runners import Checkout, until_saved, until_spares
from .tasks import map_concurrently
from .waits.site import Site, new_site, releases

FILE_BYTES = 400
FILES_PER_FOLDER = 100
CONCURRENT_REQUESTS = 8
SAVE_TIMEOUT_S = 900


@dataclass(frozen=True)
class Trial:
    """One experiment on the cluster of one release."""

    run: Run
    site: Site

    def checkout(self, name: str) -> Checkout:
        checkout = Checkout(self.site.cluster.folder / name, self.site.front.url, binary=self.site.release.binary)
        checkout.environment |= {"BBB_TOKEN": self.site.front.headers["x-build-key"], "BBB_JOB": name}
        checkout.git("remote", "add", "origin", "https://example.com/team/app")
        return checkout

    async def measure(self, case: str, work: Awaitable[object]) -> None:
        """The CPU time is that of the programs that `work` runs, and of the nodes until nothing is pending, without their actions."""
        nodes = self.site.cluster.running()
        nodes_before_s = sum(node.cpu_s() for node in nodes)
        took_s, client_s = await timed(work)
        await self.site.cluster.until_uploaded()
        nodes_s = sum(node.cpu_s() for node in nodes) - nodes_before_s
        details = f"{self.site.title}; {client_s:.1f} s on the client; the caller waits {took_s:.1f} s"
        self.run.report(case, f"{client_s + nodes_s:.1f} s of CPU", details)

    async def measure_limit(self, case: str, work: Awaitable[object]) -> None:
        took_s, cpu_s = await timed(work)
        self.run.report(case, f"{cpu_s:.1f} s of CPU", f"the limit; the caller waits {took_s:.1f} s")


async def timed(work: Awaitable[object]) -> tuple[float, float]:
    """The seconds that `work` takes, and the CPU time of its programs."""

    def children_s() -> float:
        usage = resource.getrusage(resource.RUSAGE_CHILDREN)
        return usage.ru_utime + usage.ru_stime

    began, before_s = time.monotonic(), children_s()
    await work
    return time.monotonic() - began, children_s() - before_s


def make_files(folder: str, count: int) -> str:
    """A script that fills a folder with small files."""
    fill = f"mkdir $n; head -c {FILES_PER_FOLDER * FILE_BYTES} /dev/urandom | split -b {FILE_BYTES} - $n/"
    return f"mkdir -p {folder}; cd {folder}; for n in $(seq {count // FILES_PER_FOLDER}); do {fill}; done"


def import_commits(checkout: Checkout, commits: int, files: int) -> None:
    """The first commit adds the files, and each later one changes one of them."""

    def change(number: int) -> str:
        return f"M 644 inline {number // 5000}/{number // 100}/{number}\ndata {FILE_BYTES}\n{os.urandom(FILE_BYTES // 2).hex()}\n"

    with subprocess.Popen(["git", "fast-import", "--quiet"], cwd=checkout.folder, stdin=subprocess.PIPE, text=True) as git:
        assert git.stdin
        for number in range(commits):
            changes = change(number % files) if number else "from refs/heads/main^0\n" + "".join(map(change, range(files)))
            git.stdin.write(f"commit refs/heads/main\ncommitter A <a@example.com> {1_600_000_000 + number} +0000\ndata 0\n{changes}")
    checkout.git("reset", "--quiet", "--hard")


async def blobs(trial: Trial) -> None:
    count = trial.run.scaled(20_000)
    client = trial.site.client()
    await trial.measure(f"an upload of {count:,} blobs", client.upload([os.urandom(FILE_BYTES) for _ in range(count)]))


async def outputs(trial: Trial) -> None:
    count = trial.run.scaled(20_000, least=FILES_PER_FOLDER)
    client = trial.site.client()
    await trial.measure(f"an action with {count:,} outputs", client.build(Action(make_files("out", count), {}, ["out"]), download=False))


async def folders(trial: Trial) -> None:
    count = trial.run.scaled(50_000, least=FILES_PER_FOLDER)
    job = trial.checkout("folders")
    cache = f"{job.binary} cache"
    await job.here(make_files("files", count))
    await trial.measure_limit(f"`tar` and zstd of {count:,} files", job.here("tar -c files | zstd -q >../files.zst"))
    await trial.measure("`cache save` of them", job.here(f"{cache} save first files"))
    await trial.measure("the same again", job.here(f"{cache} save second files"))
    await trial.measure_limit("their extraction", job.here("mkdir extracted; zstd -dc ../files.zst | tar -x -C extracted"))
    await trial.measure("`cache restore` of them", job.here(f"{cache} restore first --directory=restored"))
    await job.here("diff -r files restored/files")


async def checkouts(trial: Trial) -> None:
    count = trial.run.scaled(100_000, least=5)
    job = trial.checkout("checkout")
    import_commits(job, 1, count)
    await trial.measure_limit(f"`git clone` of {count:,} files", job.here("git clone -q --no-hardlinks . ../clone"))
    await trial.measure("the first call with them", job.run("true"))
    edit = f"git ls-files | head -{count // 5} | xargs perl -e 'for (@ARGV) {{ open F, q(>>), $_; print F 1 }}'"
    await trial.measure(f"`--apply` of {count // 5:,} files", job.shell(edit, "--apply"))
    assert len(job.git("status", "--short").splitlines()) == count // 5
    await trial.measure("the call after it", job.run("true"))


async def history(trial: Trial) -> None:
    count = trial.run.scaled(100_000)
    first = trial.checkout("history")
    import_commits(first, count, 100)
    await trial.measure(f"the first call with {count:,} commits", first.run("true"))
    second = first.clone(trial.site.cluster.folder / "clone", job="clone")
    await trial.measure("that of a new clone", second.run("true"))


async def measure_save(trial: Trial, what: str, script: str) -> None:
    async def save() -> None:
        await until_saved(job, job.run("--keep=kept", "--save", "true"), SAVE_TIMEOUT_S)
        await until_spares(trial.site.front, 1, SAVE_TIMEOUT_S)

    job = trial.checkout("save")
    await job.shell(script, "--keep=kept")
    await trial.measure(f"a save of {what}, and a spare from it", save())


async def small_save(trial: Trial) -> None:
    count = trial.run.scaled(200_000, least=FILES_PER_FOLDER)
    await measure_save(trial, f"{count:,} files", make_files("kept", count))


async def large_save(trial: Trial) -> None:
    count = trial.run.scaled(100)
    await measure_save(trial, f"{count * 10:,} MB", f"mkdir kept; head -c {count * 10}MB /dev/urandom | split -b 10MB - kept/")


async def tools(trial: Trial) -> None:
    """The entries of Gradle stand for those of all HTTP caches."""
    front = trial.site.front

    def exchange(method: str, keys: range, body_bytes: int) -> None:
        connection = http.client.HTTPConnection(HOST, front.port)
        for key in keys:
            body = os.urandom(body_bytes) if method == "PUT" else None
            connection.request(method, f"/gradle/{body_bytes:016x}{key:016x}", body, front.headers)
            response = connection.getresponse()
            assert (response.status // 100, len(response.read())) == (2, 0 if body else body_bytes)
        connection.close()

    async def exchange_all(method: str, count: int, body_bytes: int) -> None:
        shares = [range(first, count, CONCURRENT_REQUESTS) for first in range(CONCURRENT_REQUESTS)]
        await map_concurrently(lambda keys: asyncio.to_thread(exchange, method, keys, body_bytes), shares, CONCURRENT_REQUESTS)

    for count, body_bytes in (trial.run.scaled(5_000), 10_000), (trial.run.scaled(20), 20_000_000):
        await trial.measure(f"{count:,} entries of {body_bytes:,} bytes for an HTTP cache", exchange_all("PUT", count, body_bytes))
        await trial.measure("their download", exchange_all("GET", count, body_bytes))


def with_each_release(measure: Callable[[Trial], Awaitable[None]]) -> Experiment:
    async def experiment(run: Run) -> None:
        for release in await releases(run):
            # A save may take a quarter of the cache.
            async with new_site(run, release, flags=["--cache_size=8GiB"]) as site:
                # A worker looks at its tools before its first action.
                client = site.client()
                await map_concurrently(client.build, [Action(f"sleep 1 # {number}") for number in range(8)], 8)
                await site.cluster.until_uploaded()
                await measure(Trial(run, site))
            remove_folders(site.cluster.folder)

    return experiment


def remove_folders(cluster: Path) -> None:
    """Removes the checkouts and the nodes' disks, so that the next trial has the same free memory and space."""
    for folder in [*cluster.glob("*/cache"), *(git.parent for git in cluster.glob("*/.git"))]:
        shutil.rmtree(folder, ignore_errors=True)


if __name__ == "__main__":
    all_trials = blobs, outputs, folders, checkouts, history, small_save, large_save, tools
    runner.main("scripts/bench sizes", {trial.__name__: with_each_release(trial) for trial in all_trials})
