"""A runner belongs to a job, and the next job is a fresh clone on a new machine."""

import re
from pathlib import Path

import pytest

from lab.cluster import Cluster
from lab.node import Node
from lab.registry import running_registry
from lab.runners import COLD_START, DAEMON, LOST_RUNNER, OWN_FAILURE, SHORT_HOLD, Checkout, notices, show_bazel, until_no_runner_is_held
from lab.settings import CLIENTS

INHERITED = ["~/.cache/bazelisk/a", "~/.cargo/registry/cache/a", "~/go/pkg/mod/cache/download/a", "named/a", "~/own/a"]
LEFTOVERS = [
    *("generated", "src/generated", "old/__pycache__/a", "~/.profile", "~/.cargo/config.toml", "/tmp/a", "/dev/shm/a"),
    *("target/CACHEDIR.TAG", "~/.cache/tool/a", "~/.cargo/registry/src/a", "~/.m2/repository/a", "node_modules/a"),
    *(".git/hooks/pre-commit", ".git/refs/heads/main.lock", ".git/info/grafts"),
]


@pytest.fixture
async def hasty_node(cluster: Cluster, gates: Path) -> Node:
    """A node whose runners soon pass to other jobs."""
    cluster.environment |= SHORT_HOLD
    return await cluster.add_node(1, f"--sandbox_folder={gates}")


def make(paths: list[str]) -> str:
    return f'for it in {" ".join(paths)}; do mkdir -p "$(dirname $it)"; touch $it; done;'


async def existing(job: Checkout, paths: list[str], *flags: str) -> list[str]:
    return (await job.shell("".join(f"test ! -e {path} || echo '{path}';" for path in paths), *flags)).stdout.split()


async def test_jobs_that_share_a_token_keep_their_own_files(checkout: Checkout, work: Path) -> None:
    checkout.git("worktree", "add", "--quiet", str(work / "worktree"))
    checkout.git("remote", "add", "origin", "https://example.com/team/app")
    worktree = checkout.clone(work / "unused")
    worktree.folder = work / "worktree"
    jobs = {"one": checkout.clone(work / "one", job="1"), "two": checkout.clone(work / "two", job="2"), "own": checkout, "tree": worktree}
    for name, job in jobs.items():
        await job.shell(f"echo {name} >built")
    for name, job in jobs.items():
        tested = await job.shell("cat built", "--output=built")
        assert (tested.stdout, notices(tested), (job.folder / "built").read_text()) == (f"{name}\n", "", f"{name}\n")
    # The steps of a CI job may have different checkouts.
    assert (await checkout.clone(work / "later", job="1").shell("cat built")).stdout == "one\n"
    assert LOST_RUNNER not in (await jobs["one"].shell("test ! -e ~/any; touch ~/fresh", "--fresh")).stderr
    assert notices(await jobs["two"].shell("test ! -e ~/fresh")).startswith("buildbuildbuild: sending untracked files: built\n")


async def test_the_steps_of_a_ci_job_go_on_from_each_other(checkout: Checkout, work: Path) -> None:
    checkout.write({"docs/page": "", "other": ""})
    checkout.commit()
    job = checkout.clone(work / "job", job="1")
    await job.shell("echo 2 >file; rm -r docs; touch new; git add new; git config user.name Job; git tag step")
    job.write({"from-the-job": ""})
    second = await job.shell("git status --porcelain; git config user.name; git tag")
    assert second.stdout == " D docs/page\n M file\nA  new\n?? from-the-job\nJob\nstep\n"
    job.write({"other": "edited here"})
    assert (await job.shell("git diff --name-only HEAD -- file other; cat other")).stdout == "file\nother\nedited here"


async def test_the_next_job_inherits_only_downloads_and_what_it_names(hasty_node: Node, work: Path) -> None:
    origin = Checkout(work / "origin", hasty_node.url, {"src/code": "sent", "old/module": ""})
    first = origin.clone(work / "first", job="1")
    await first.shell(f"git tag left; git config left.over yes; echo edit >src/code; {make(INHERITED + LEFTOVERS)} {DAEMON}")
    origin.git("rm", "--quiet", "-r", "old")
    origin.commit()
    second = origin.clone(work / "second", job="2")
    await until_no_runner_is_held(hasty_node)
    assert await existing(second, INHERITED + LEFTOVERS + ["old"], "--keep=named", f"--keep={work}/own") == INHERITED
    asked = "git tag; git config left.over || true; git status --porcelain --untracked-files=no; cat src/code"
    assert (await second.shell(asked)).stdout == "sent" and not hasty_node.runs("sleep 4321")

    await until_no_runner_is_held(hasty_node)
    assert await existing(origin.clone(work / "third", job="3"), ["named", INHERITED[0]]) == [INHERITED[0]]
    lost = await first.shell("echo ran", code=OWN_FAILURE)
    assert lost.stdout == "" and LOST_RUNNER in lost.stderr


@pytest.mark.parametrize("is_ci", [False, True])
async def test_a_lost_runner_fails_a_ci_job_and_costs_a_developer_one_line(checkout: Checkout, node: Node, is_ci: bool) -> None:
    checkout.environment |= {"BBB_JOB": "1"} if is_ci else {}
    first = await checkout.shell("echo generated >file")
    assert LOST_RUNNER not in first.stderr and "(no current save fits this repository)" in first.stderr
    await node.stop()
    await node.start()
    assert LOST_RUNNER in (await checkout.shell("git diff --exit-code", code=OWN_FAILURE if is_ci else 0)).stderr
    if is_ci:
        assert "--fresh" in (await checkout.run("true", code=OWN_FAILURE)).stderr
        assert "(because of --fresh)" in (await checkout.run("--fresh", "true")).stderr
    assert notices(await checkout.run("true")) == ""


async def test_a_steps_edit_of_a_symlink_stays(checkout: Checkout) -> None:
    checkout.environment["BBB_JOB"] = "1"
    await checkout.here("ln -s debug config")
    checkout.commit()
    await checkout.shell("ln -sfn release config")
    checkout.write({"file": "2\n"})
    assert (await checkout.shell("readlink config; git diff --name-only")).stdout == "release\nconfig\nfile\n"


async def test_nothing_of_a_submodules_repository_stays_after_its_deinit(checkout: Checkout, node: Node, work: Path) -> None:
    checkout.git("submodule", "--quiet", "add", str(Checkout(work / "library", node.url).folder), "library")
    checkout.commit()
    await checkout.run("true")
    checkout.git("submodule", "--quiet", "deinit", "library")
    checkout.write({"file": "dirty"})
    assert (await checkout.shell("git status --porcelain; ls -A library")).stdout == " M file\n"


async def test_a_server_of_an_earlier_step_may_go_on_printing(checkout: Checkout) -> None:
    await checkout.shell("mkfifo ~/ask ~/answer; { read _ <~/ask; seq 100000; echo alive >~/answer; } &")
    assert (await checkout.shell("echo >~/ask; cat ~/answer", "--timeout=60s")).stdout == "alive\n"


async def test_files_get_new_times_if_a_job_keeps_a_folder_or_a_step_has_touched_them(hasty_node: Node, work: Path) -> None:
    origin = Checkout(work / "origin", hasty_node.url, {"same": "1", "src/touched": "1"})
    (origin.folder / "link").symlink_to("same")
    origin.commit()
    times = "stat -c '%n %.9Y' same src/touched link"
    first = await origin.clone(work / "1", job="1").shell(f"{times}; sed -i.bak s/1/2/ src/touched; mv src/touched.bak src/touched")
    await until_no_runner_is_held(hasty_node)
    second = await origin.clone(work / "2", job="2").shell(f"{times}; mkdir build; sleep 0.1; touch build/app")
    assert [old == new for old, new in zip(first.stdout.splitlines(), second.stdout.splitlines(), strict=True)] == [True, False, True]
    await until_no_runner_is_held(hasty_node)
    older = "find . .git/HEAD -path ./.git -prune -o -path ./build -prune -o ! -newer build/app -print; git diff-index HEAD"
    assert (await origin.clone(work / "3", job="3").shell(older, "--keep=build")).stdout == ""


@pytest.mark.tools("registry", "small-image")
async def test_the_image_is_as_new_apart_from_its_downloads(cluster: Cluster, work: Path) -> None:
    with running_registry(work / "registry") as registry:
        flags = [f"--image={registry.push('tools:1', '-C', CLIENTS / 'small-image', '.')}", "--env=CARGO_HOME=/usr/cargo"]
        cluster.environment |= SHORT_HOLD
        node = await cluster.add_node(1, f"--allowed_images={registry.address}")
        origin = Checkout(work / "origin", node.url)
        paths = ["/usr/cargo/registry/cache/a", "/usr/cargo/bin/tool", "/usr/lib/installed"]
        # Even a process that is called like Bazel's server keeps no changed image alive.
        server = "bash -c 'exec -a \"bazel(checkout)\" bash -c \"sleep 600; :\"' >/dev/null 2>&1 &"
        await origin.clone(work / "first", job="1").shell(f"{make(paths)} rm /usr/bin/tcc; {server}", *flags)
        await until_no_runner_is_held(node)
        assert await existing(origin.clone(work / "second", job="2"), [*paths, "/usr/bin/tcc"], *flags) == [paths[0], "/usr/bin/tcc"]


@pytest.mark.tools("bazel")
async def test_the_next_job_finds_bazels_server_and_no_other_process(hasty_node: Node, work: Path, gates: Path) -> None:
    show_bazel(gates)
    files = {"MODULE.bazel": "", ".gitignore": "/bazel-*\n/user.bazelrc\n/MODULE.bazel.lock\n", "in": "1\n"}
    files["BUILD"] = 'genrule(name = "copy", srcs = ["in"], outs = ["out"], cmd = "cp $< $@")\n'
    files["BUILD"] += 'genrule(name = "same", outs = ["same.txt"], cmd = "echo 1 >$@")\n'
    files["BUILD"] += 'genrule(name = "package", outs = ["package.tar"], cmd = "echo 1 >$@")'
    # None of these helpers works in a runner.
    files[".bazelrc"] = "common --credential_helper=%workspace%/helper\ncommon --credential_helper=example.com=/absent/helper\n"
    files[".bazelrc"] += "common --credential_helper=example.org=buildbuildbuild\ntry-import %workspace%/user.bazelrc\n"
    origin = Checkout(work / "origin", hasty_node.url, files | {"helper": "#!/bin/sh\nexit 1\n"})
    (origin.folder / "helper").chmod(0o755)
    origin.commit()
    build = (f"{gates}/bin/bazel --output_user_root=/tmp/root build //:copy //:same $MORE; cat bazel-bin/out", "--env=PATH=/usr/bin:/bin")
    first = origin.clone(work / "first", job="1")
    first.write({"user.bazelrc": "build --jobs=1\n"})
    built = await first.shell(f"{DAEMON} touch ~/left; MORE=//:package; {build[0]}; grep -c jobs=200 ~/.bazelrc", build[1])
    assert built.stdout == "1\n1\n" and "user.bazelrc is not sent" in built.stderr
    origin.write({"in": "2\n"})
    origin.commit()
    await until_no_runner_is_held(hasty_node)
    job = origin.clone(work / "second", job="2")
    second = await job.shell(f"test ! -e ~/left -a ! -L bazel-bin; {build[0]}", build[1], "--output=bazel-bin/same.txt")
    assert (job.folder / "bazel-bin/same.txt").read_text() == "1\n"
    assert "was not fetched" in (await job.run("--output=bazel-bin/package.tar", "true", code=OWN_FAILURE)).stderr
    assert second.stdout == "2\n" and not re.search(f"{COLD_START}|Starting local Bazel server", second.stderr), second.stderr
    assert not hasty_node.runs("sleep 4321")
    # Shared memory stays with the server's sandbox, so the server cannot stay either.
    await job.shell("touch /dev/shm/left")
    await until_no_runner_is_held(hasty_node)
    third = await origin.clone(work / "third", job="3").shell("test ! -e /dev/shm/left")
    assert COLD_START not in third.stderr
