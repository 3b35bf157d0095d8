"""Git in a runner answers as it does here, or the call fails."""

import subprocess
from pathlib import Path

import pytest

from lab.machine import add_programs
from lab.node import Node
from lab.runners import OWN_FAILURE, Checkout, notices
from lab.settings import BINARY, CLIENTS

QUESTIONS = [
    "git diff-files --name-status",
    "git status --porcelain=v2 --branch",
    "git diff",
    "git diff --cached",
    "git describe --tags --dirty --always",
    "git rev-list HEAD",
    "git log --format='%H %s'",
    "git show HEAD:file",
    "git diff --name-only HEAD^",
    "git show --stat --format=",
    "git diff --name-status origin/main...",
    "git ls-files -v --stage",
    "git submodule status --recursive",
]


async def agree(checkout: Checkout, folder: str = ".") -> str:
    """Asks all questions in both places, each with its exit code. Returns the answers."""
    script = f"cd {folder}; " + "".join(f"{question} 2>/dev/null; echo \"exit $?\"; " for question in QUESTIONS)
    there = await checkout.run("sh", "-c", script)
    # The runner's index is always fresh.
    assert there.stdout == (await checkout.here(f"git -C {folder} update-index -q --refresh >/dev/null; {script}")).stdout, there.stderr
    return there.stdout


@pytest.fixture
def origin(node: Node, work: Path) -> Checkout:
    """A repository with a tag and three commits, of which the last renames a file."""
    origin = Checkout(work / "origin", node.url, {"file": "oldest\n", "moved": "some\nlines\n", "in/deep/note": "1\n", "out/side": "1\n"})
    (origin.folder / "link").symlink_to("file")
    origin.git("tag", "--annotate", "--message=First", "v1.0")
    origin.write({"file": "first\nsecond\n", "empty": "", 'a "näme"': ""})
    origin.commit()
    origin.git("mv", "moved", "renamed")
    origin.write({"renamed": "some\nlines\nmore\n", "out/side": "2\n"})
    origin.commit()
    return origin


async def test_a_clean_and_a_changed_checkout(origin: Checkout, work: Path) -> None:
    checkout = origin.clone(work / "checkout")
    assert "v1.0-2-g" in await agree(checkout)
    await checkout.shell("git fsck --no-dangling; git diff-index --quiet HEAD; git archive HEAD | tar t")
    checkout.git("switch", "--quiet", "-c", "topic")
    for number in "123":
        checkout.write({"in/deep/note": number, f"in/{number}": ""})
        checkout.commit()
    origin.write({"file": "on main\n"})
    origin.commit()
    checkout.git("fetch", "--quiet", str(origin.folder), "main:refs/remotes/origin/main")
    checkout.write({"file": "staged\n", "added": "new\n", "planned": "later\n", "untracked": ""})
    checkout.git("add", "file", "added")
    checkout.git("add", "--intent-to-add", "planned")
    checkout.write({"file": "unstaged\n"})
    (checkout.folder / "renamed").unlink()
    (checkout.folder / "empty").chmod(0o755)
    assert "-dirty" in await agree(checkout)
    # The edits of a command, also to git, are undone outside of CI.
    await checkout.shell("echo 1 >empty; git add -A; git -c user.name=A -c user.email=a@example.com commit -qm Mine; git gc -q")
    await agree(checkout)
    checkout.git("reset", "--quiet", "--hard")
    checkout.write({"file": "on topic\n"})
    checkout.commit()
    with pytest.raises(subprocess.CalledProcessError):
        checkout.git("merge", "--quiet", "origin/main")
    assert "u UU" in await agree(checkout)


async def test_an_edit_right_after_the_files_were_written_is_seen(checkout: Checkout) -> None:
    for text in "345":
        checkout.write({"file": f"{text}\n"})
        checkout.commit()
        await checkout.shell("echo 9 >file; git diff --quiet", code=1)


@pytest.mark.parametrize(
    ("flags", "steps"),
    [
        ("--depth=1", ""),
        ("--depth=2", "git switch -q --detach"),
        ("--sparse", "git sparse-checkout set in"),
        ("--sparse", "git sparse-checkout set --sparse-index in"),
        ("--config=core.autocrlf=true", "printf 'first\\r\\nthird\\r\\n' >file"),
        ("--config=core.symlinks=false", ""),
        ("--no-tags", "git config core.fileMode false; chmod +x file"),
        ("--no-tags", "git update-index --assume-unchanged file; git update-index --skip-worktree empty; echo 1 | tee file empty"),
    ],
)
async def test_unusual_checkouts(origin: Checkout, work: Path, flags: str, steps: str) -> None:
    checkout = origin.clone(work / "checkout", flags)
    await checkout.here(steps)
    await agree(checkout)


@pytest.mark.parametrize("flags", ["--filter=tree:0", "--filter=blob:none", "--filter=blob:none --sparse"])
async def test_a_partial_clone_is_compared_with_its_base_branch(origin: Checkout, work: Path, flags: str) -> None:
    origin.git("config", "uploadpack.allowFilter", "true")
    for branch, texts in [("topic", "23"), ("main", "4")]:
        origin.git("switch", "--quiet", "-C", branch, "main")
        for text in texts:
            origin.write({"file": text, "in/deep/note": text})
            origin.commit()
    checkout = origin.clone(work / "checkout", "--branch=topic", *flags.split())
    checkout.git("remote", "set-url", "origin", f"file://{origin.folder}")
    await checkout.here("! git sparse-checkout list || git sparse-checkout set in")
    script = "git diff origin/main...; git diff origin/main; git diff HEAD^"

    checkout.git("config", "remote.origin.uploadpack", "false")
    assert "cannot fetch into this partial clone" in (await checkout.run("true")).stderr
    await checkout.shell(script, code=OWN_FAILURE)
    checkout.git("config", "--unset", "remote.origin.uploadpack")
    assert (await checkout.shell(script)).stdout == (await checkout.here(script)).stdout


async def test_a_sparse_partial_clone_fetches_no_file_of_another_folder(origin: Checkout, work: Path) -> None:
    origin.git("config", "uploadpack.allowFilter", "true")
    checkout = origin.clone(work / "checkout", "--filter=blob:none", "--sparse")
    checkout.git("remote", "set-url", "origin", f"file://{origin.folder}")
    assert (await checkout.shell("git status --porcelain; git show HEAD:file")).stdout == "first\nsecond\n"
    await checkout.shell("git show HEAD:out/side || true", code=OWN_FAILURE)


async def test_a_repository_of_sha256_and_one_without_a_commit(checkout: Checkout) -> None:
    await checkout.here("rm -rf .git; git init -q --object-format=sha256")
    await agree(checkout)
    checkout.commit()
    await agree(checkout)


async def test_submodules(origin: Checkout, node: Node, work: Path) -> None:
    middle = Checkout(work / "middle", node.url)
    middle.git("submodule", "--quiet", "add", str(origin.folder), "inner")
    middle.commit()
    outer = Checkout(work / "outer", node.url)
    outer.git("submodule", "--quiet", "add", str(middle.folder), "lib/middle")
    outer.commit()
    await agree(outer)
    outer.git("submodule", "--quiet", "update", "--init", "--recursive")
    outer.write({"lib/middle/inner/file": "edited\n"})
    assert "-dirty" in await agree(outer)
    assert "v1.0-2-g" in await agree(outer, "lib/middle/inner")


@pytest.mark.tools("git-lfs")
async def test_lfs_without_its_program_in_the_runner(checkout: Checkout) -> None:
    checkout.environment["PATH"] = f"{CLIENTS}/git-lfs/bin:{checkout.environment['PATH']}"
    checkout.git("lfs", "install", "--local")
    checkout.git("lfs", "track", "file")
    checkout.write({"file": "large\n"})
    checkout.commit()
    assert "oid sha256:" in await agree(checkout)
    assert (await checkout.shell("touch file; git status --porcelain; cat file")).stdout == "large\n"
    checkout.write({"file": "larger\n"})
    assert "+size 7" in await agree(checkout)


async def test_a_long_history(origin: Checkout) -> None:
    commit = "commit refs/heads/main\ncommitter A <a@example.com> {} +0000\ndata 0\n{}\n"
    commits = "".join(commit.format(number, "" if number else "from refs/heads/main^0\n") for number in range(3000))
    subprocess.run(["git", "fast-import", "--quiet"], input=commits, text=True, cwd=origin.folder, check=True)
    assert "v1.0-3002-g" in await agree(origin)


@pytest.mark.release
async def test_many_files_take_few_blobs_and_a_commit_adds_little(origin: Checkout, node: Node) -> None:
    def blobs() -> list[int]:
        return [path.stat().st_size for path in (node.cache / "cas").rglob("*") if path.is_file()]

    origin.write({f"many/{number // 100}/{number}": f"{number:99}\n" for number in range(4000)})
    origin.commit()
    await origin.run("true")
    before = blobs()
    assert len(before) < 400 and sum(before) > 400_000
    origin.write({"many/0/0": f"{'edit':99}\n"})
    origin.commit()
    await origin.shell("git fsck --no-dangling; git diff-index --quiet HEAD; grep -q edit many/0/0")
    assert sum(blobs()) - sum(before) < 40_000
    await agree(origin)


async def test_what_git_lacks_fails_the_call_and_private_objects_stay_here(origin: Checkout, node: Node, work: Path) -> None:
    origin.git("branch", "release", origin.git("commit-tree", "-m", "Other", "v1.0^{tree}"))
    checkout = origin.clone(work / "checkout")
    checkout.git("remote", "set-url", "origin", "https://ann:password@example.com/acme/app.git")
    checkout.git("switch", "--quiet", "-c", "private")
    checkout.commit()
    checkout.git("tag", "private-tag")
    checkout.git("switch", "--quiet", "main")
    checkout.write({"file": "stashed"})
    checkout.git("stash", "--quiet")
    listed = (await checkout.shell("git for-each-ref; git cat-file --batch-all-objects --batch-check; cat .git/config")).stdout
    assert not any(text in listed for text in (*checkout.git("rev-parse", "private", "stash").split(), "private", "password"))
    assert (await checkout.shell("git remote; git remote get-url origin")).stdout == "origin\nhttps://example.com/acme/app\n"
    for git in ("git", "/usr/bin/git"):
        ended = await checkout.shell(f'test -z "$({git} diff --name-only v1.0 2>/dev/null)" || true; touch ~/on', code=OWN_FAILURE)
        assert "git in the runner needed an object that run has not sent" in ended.stderr
        await checkout.shell(f"{git} diff --name-only origin/release... | xargs -r false", code=OWN_FAILURE)
    checkout.environment["GITHUB_BASE_REF"] = "release"
    assert "renamed" in (await checkout.shell("git diff --name-only origin/release")).stdout
    assert notices(await checkout.shell("git status --porcelain")) == ""


@pytest.mark.parametrize("state", ["untracked", "partly ignored", "committed", "removed"])
async def test_the_folder_of_init_is_never_sent(checkout: Checkout, node: Node, work: Path, state: str) -> None:
    add_programs(work, BINARY)
    init = f"{BINARY} init --dir=ops/keys --listen=127.0.0.1 --bucket={work}/other --tls_names=localhost"
    # Otherwise git would ignore the folder.
    await checkout.here(f"mkdir ops; {init} && rm ops/keys/.gitignore")
    secrets = {path: checkout.git("hash-object", path) for path in ("ops/keys/admin.env", "ops/keys/ca.key", "ops/keys/cluster.env")}
    key = (checkout.folder / "ops/keys/ca.key").read_text().splitlines()[1]
    checkout.write({".gitignore": "*.env\n" if state == "partly ignored" else ""})
    if state in ("committed", "removed"):
        checkout.commit()
    if state == "removed":
        checkout.git("rm", "--quiet", "-r", "ops")
        checkout.commit()
    ended = await checkout.shell("test ! -e ops/keys; git cat-file --batch-all-objects --batch-check; git diff --exit-code")
    assert not any(blob in ended.stdout for blob in secrets.values())
    assert ("ops/keys/ is not sent" in ended.stderr) == (state != "removed")
    assert not node.files_with(key)


async def test_untracked_files_are_named_when_they_are_first_sent(checkout: Checkout) -> None:
    checkout.write({"notes": ""})
    assert "sending untracked files: notes\n" in (await checkout.run("true")).stderr
    assert notices(await checkout.run("true")) == ""
    checkout.write({"dump/a": ""})
    assert notices(await checkout.run("true")) == "buildbuildbuild: sending untracked files: dump/a\n"
