import os
import re
import shutil
import time
from pathlib import Path

import pytest

from lab.cluster import Cluster
from lab.node import Node
from lab.processes import Finished, run
from lab.runners import Checkout

MAKEFILE = "build/app: build/part\n\tcp build/part $@\nbuild/part: source\n\tmkdir -p build && grep sound source >$@\n"
SECOND_NS = 10**9


@pytest.fixture
async def node(cluster: Cluster) -> Node:
    return await cluster.add_node(0)


def new_job(node: Node, folder: Path, source: str = "sound\n") -> Checkout:
    job = Checkout(folder, node.url, {"Makefile": MAKEFILE, "source": source, ".gitignore": "/build\n"})
    job.environment["GIT_CEILING_DIRECTORIES"] = str(folder.parent)
    return job


async def cache(job: Checkout, *words: str | Path, subfolder: str = "", code: int = 0) -> Finished:
    return await run(job.binary, "cache", *words, code=code, cwd=job.folder / subfolder, env=job.environment)


def times(folder: Path) -> dict[str, int]:
    return {path.name: path.lstat().st_mtime_ns for path in folder.iterdir()}


def set_time(path: Path, time_ns: int) -> None:
    os.utime(path, ns=(time_ns, time_ns))


@pytest.mark.parametrize("way", ["from the top", "from an ignored folder", "from outside", "without git"])
async def test_a_later_save_hides_no_broken_source(node: Node, work: Path, way: str) -> None:
    broken = new_job(node, work / "broken", "broken\n")
    main = new_job(node, work / "main")
    await main.here("make")
    await cache(main, "save", "key", ".", "--directory=build")
    # A step that writes a tracked file does not make the other sources new.
    (broken.folder / "Makefile").touch()
    (broken.folder / "build").mkdir()
    if way == "from an ignored folder":
        await cache(broken, "restore", "key", subfolder="build")
    elif way == "from outside":
        await cache(broken, "restore", "key", "--directory=broken/build", subfolder="..")
    else:
        path = "/nowhere" if way == "without git" else os.environ["PATH"]
        await broken.here(f"PATH={path} {broken.binary} cache restore key --directory=build")
    assert (broken.folder / "build/app").read_text() == "sound\n"
    await broken.here("make", code=2)


async def test_only_late_times_move_and_they_keep_their_order(node: Node, work: Path) -> None:
    job = new_job(node, work / "job")
    main = new_job(node, work / "main")
    await main.here("mkdir build; cd build; seq 100000 | tee old first second equal >third; ln -s old link")
    checked_out = min(times(job.folder)[name] for name in ("Makefile", "source", ".gitignore"))
    for name, seconds in {"old": -3600, "first": 0, "second": 1800, "equal": 1800, "third": 3600}.items():
        set_time(main.folder / "build" / name, checked_out + seconds * SECOND_NS)
    await cache(main, "save", "key", "build", "Makefile")

    await cache(job, "restore", "key")
    restored = times(job.folder / "build")
    assert restored["old"] == times(main.folder / "build")["old"]
    assert restored["old"] < restored["first"] <= restored["link"] < restored["second"] == restored["equal"] < restored["third"]
    assert restored["third"] // SECOND_NS < times(job.folder)["source"] // SECOND_NS
    assert "wrote 0 files" in (await cache(job, "restore", "key")).stdout
    assert times(job.folder / "build") == restored
    assert re.search(r"uploaded \d+ B$", (await cache(job, "save", "next", "build", "Makefile")).stdout)


async def test_without_a_checkout_only_times_in_the_future_move(node: Node, work: Path) -> None:
    main = new_job(node, work / "main")
    await main.here("make; touch -d tomorrow build/app")
    await cache(main, "save", "key", "build")
    job = new_job(node, work / "job")
    shutil.rmtree(job.folder / ".git")
    await cache(job, "restore", "key")
    assert times(job.folder / "build")["part"] == times(main.folder / "build")["part"]
    assert times(job.folder / "build")["part"] < times(job.folder / "build")["app"] < time.time_ns()


async def test_a_file_above_the_limit_is_refused_unread(node: Node, work: Path) -> None:
    job = new_job(node, work / "job")
    await job.here("mkdir build; truncate -s 5M build/allowed")
    await cache(job, "save", "key", "build")
    # Hashing this file would take hours.
    await job.here("truncate -s 8T build/huge")
    refused = await job.here(f"ulimit -c 0 -t 20; {job.binary} cache save key build", code=1)
    assert '"build/huge" has 8 TiB, and the cluster stores no file above ' in refused.stderr
    assert "nothing was saved" in (await cache(job, "save", "key", "build", "--best_effort")).stderr


async def test_a_name_that_is_not_text_is_refused_by_name(node: Node, work: Path) -> None:
    job = new_job(node, work / "job")
    await job.here("mkdir build; : >\"build/$(printf 'a\\377')\"")
    refused = await job.here(f"{job.binary} cache save key build", code=1)
    assert 'build/a\\xFF" is not UTF-8' in refused.stderr


async def test_a_restore_downloads_a_changed_file_without_its_bundle(node: Node, work: Path) -> None:
    job = new_job(node, work / "job")
    # These have the same bundles in each run, and the first has more than two files.
    await job.here("mkdir build; for n in $(seq 10 49); do yes $n | head -c 8000 >build/$n; done; cp -r build expected")
    await cache(job, "save", "key", "build")
    await job.here("yes other | head -c 8000 >build/10")
    restored = await cache(job, "restore", "key")
    await job.here("diff -r build expected")
    found = re.search(r"wrote 1 files, downloaded ([\d.]+) KiB", restored.stdout)
    assert found and float(found[1]) < 15, restored.stdout
