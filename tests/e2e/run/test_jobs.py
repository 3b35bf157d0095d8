"""A runner belongs to a job, and only its caches pass to the next one."""

import re
from pathlib import Path

import pytest

from lab.cluster import Cluster
from lab.node import Node
from lab.registry import running_registry
from lab.runners import COLD_START, DAEMON, LOST_RUNNER, SHORT_HOLD, Checkout, notices, show_bazel, until_no_runner_is_held
from lab.settings import CLIENTS

TAG = "Signature: 8a477f597d28d172789f06886806bc55"
CACHES = ["~/.cache/tool/a", "~/.cargo/registry/a", "~/go/pkg/mod/a", "target/a", "made/deep/target/a", "/tmp/tagged/a"]
CACHES += ["named/a", "~/own/a"]
LEFTOVERS = [
    *("generated", "src/generated", "made/other", "old/__pycache__/a", "old/.mypy_cache/a", "~/.profile", "~/.cargo/config.toml", "/tmp/a"),
    *(".venv/pyvenv.cfg", ".tox/py/pyvenv.cfg", "~/.cache/pypoetry/virtualenvs/app/pyvenv.cfg", "node_modules/.cache/a", "/dev/shm/a"),
    *(".git/hooks/pre-commit", ".git/refs/heads/main.lock", ".git/info/grafts"),
]
TAGGED = ["target", "made/deep/target", "/tmp/tagged", ".venv", ".tox", "old/.mypy_cache", "node_modules/.cache"]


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


async def test_only_caches_pass_to_the_next_job(hasty_node: Node, work: Path) -> None:
    origin = Checkout(work / "origin", hasty_node.url, {"src/code": "sent", "old/module": ""})
    first = origin.clone(work / "first", job="1")
    tags = "".join(f"echo '{TAG}' >{folder}/CACHEDIR.TAG;" for folder in TAGGED)
    await first.shell(f"git tag left; git config left.over yes; echo edit >src/code; {make(CACHES + LEFTOVERS)} {tags} {DAEMON}")
    origin.git("rm", "--quiet", "-r", "old")
    origin.commit()
    second = origin.clone(work / "second", job="2")
    await until_no_runner_is_held(hasty_node)
    assert await existing(second, CACHES + LEFTOVERS + ["old"], "--keep=named", f"--keep={work}/own") == CACHES
    asked = "git tag; git config left.over || true; git status --porcelain --untracked-files=no; cat src/code"
    assert (await second.shell(asked)).stdout == "sent" and not hasty_node.runs("sleep 4321")

    await until_no_runner_is_held(hasty_node)
    assert await existing(origin.clone(work / "third", job="3"), ["named", "target"]) == ["target"]
    assert (await first.shell("test ! -e generated")).stderr.count(LOST_RUNNER) == 1


async def test_a_job_is_told_when_it_has_lost_its_runner(checkout: Checkout, node: Node) -> None:
    assert LOST_RUNNER not in (await checkout.run("true")).stderr
    await node.stop()
    await node.start()
    assert LOST_RUNNER in (await checkout.run("true")).stderr
    assert notices(await checkout.run("true")) == ""


async def test_a_server_of_an_earlier_step_may_go_on_printing(checkout: Checkout) -> None:
    await checkout.shell("mkfifo ~/ask ~/answer; { read _ <~/ask; seq 100000; echo alive >~/answer; } &")
    assert (await checkout.shell("echo >~/ask; cat ~/answer", "--timeout=60s")).stdout == "alive\n"


async def test_a_ci_that_names_no_job_keeps_its_edits_and_is_told(checkout: Checkout) -> None:
    checkout.environment["CI"] = "true"
    assert "set BBB_JOB" in (await checkout.shell("echo 2 >file")).stderr
    await checkout.shell("git diff --quiet", code=1)


async def test_the_next_job_has_new_references_and_none_of_cargos_programs(hasty_node: Node, work: Path) -> None:
    origin = Checkout(work / "origin", hasty_node.url)
    first, second = (origin.clone(work / job, job=job) for job in "12")
    for job in (first, second):
        job.git("remote", "set-url", "origin", f"file://{origin.folder}")
    kept = ["target/debug/deps/app-1", "target/debug/.fingerprint/app-1", "target/.rustc_info.json", "target/CACHEDIR.TAG"]
    products = ["target/debug/app", "target/package/app.crate"]
    await first.shell(make(kept + products))
    await until_no_runner_is_held(hasty_node)
    assert await existing(second, kept + products) == kept
    await second.shell(f"test .git/HEAD -nt {kept[0]} -a .git/refs/heads/main -nt {kept[0]} -a file -ot {kept[0]}")


@pytest.mark.tools("registry", "small-image")
async def test_the_image_is_as_new_apart_from_its_caches(cluster: Cluster, work: Path) -> None:
    with running_registry(work / "registry") as registry:
        flags = [f"--image={registry.push('tools:1', '-C', CLIENTS / 'small-image', '.')}", "--env=CARGO_HOME=/usr/cargo"]
        cluster.environment |= SHORT_HOLD
        node = await cluster.add_node(1, f"--allowed_images={registry.address}")
        origin = Checkout(work / "origin", node.url)
        paths = ["/usr/cargo/registry/a", "/usr/cargo/bin/tool", "/usr/lib/installed"]
        # Even a process that is called like Bazel's server keeps no changed image alive.
        server = "bash -c 'exec -a \"bazel(checkout)\" bash -c \"sleep 600; :\"' >/dev/null 2>&1 &"
        await origin.clone(work / "first", job="1").shell(f"{make(paths)} rm /usr/bin/tcc; {server}", *flags)
        await until_no_runner_is_held(node)
        assert await existing(origin.clone(work / "second", job="2"), [*paths, "/usr/bin/tcc"], *flags) == [paths[0], "/usr/bin/tcc"]


@pytest.mark.tools("bazel")
async def test_the_next_job_finds_bazels_server_and_no_other_process(hasty_node: Node, work: Path, gates: Path) -> None:
    show_bazel(gates)
    files = {"MODULE.bazel": "", ".gitignore": "/bazel-*\n/user.bazelrc\n/MODULE.bazel.lock\n", "in": "1\n"}
    files["BUILD"] = 'genrule(name = "copy", srcs = ["in"], outs = ["out"], cmd = "cp $< $@")'
    # None of these helpers works in a runner.
    files[".bazelrc"] = "common --credential_helper=%workspace%/helper\ncommon --credential_helper=example.com=/absent/helper\n"
    files[".bazelrc"] += "common --credential_helper=example.org=buildbuildbuild\ntry-import %workspace%/user.bazelrc\n"
    origin = Checkout(work / "origin", hasty_node.url, files | {"helper": "#!/bin/sh\nexit 1\n"})
    (origin.folder / "helper").chmod(0o755)
    origin.commit()
    build = (f"{gates}/bin/bazel --output_user_root=/tmp/root build //:copy; cat bazel-bin/out", "--env=PATH=/usr/bin:/bin")
    first = origin.clone(work / "first", job="1")
    first.write({"user.bazelrc": "build --jobs=1\n"})
    built = await first.shell(f"{DAEMON} touch ~/left; {build[0]}; grep -c jobs=200 ~/.bazelrc", build[1])
    assert built.stdout == "1\n1\n" and "user.bazelrc is not sent" in built.stderr
    origin.write({"in": "2\n"})
    origin.commit()
    await until_no_runner_is_held(hasty_node)
    second = await origin.clone(work / "second", job="2").shell(f"test ! -e ~/left -a ! -L bazel-bin; {build[0]}", build[1])
    assert second.stdout == "2\n" and not re.search(f"{COLD_START}|Starting local Bazel server", second.stderr), second.stderr
    assert not hasty_node.runs("sleep 4321")
