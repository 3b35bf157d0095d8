"""A runner is a second checkout."""

import os
import shutil
import signal
from pathlib import Path

import pytest

from lab.cluster import Cluster
from lab.node import Node
from lab.processes import run
from lab.runners import COLD_START, OWN_FAILURE, Checkout, notices
from lab.settings import TRIAL

LIST = "find . -name .git -prune -o ! -type d -printf '%P %y %m %l\\n' | sort"


async def test_sends_what_git_tracks_or_does_not_ignore(checkout: Checkout, node: Node, work: Path) -> None:
    library = Checkout(work / "library", node.url, {"code": "of the library", ".gitignore": "private\n"})
    checkout.git("submodule", "--quiet", "add", str(library.folder), "library")
    checkout.write({".gitignore": "*.key\n/vault\n/moved\n", "deleted": "", "moved/note": "tracked", "script": ""})
    (checkout.folder / "script").chmod(0o755)
    (checkout.folder / "link").symlink_to("my.key")
    checkout.git("add", "--force", "moved/note")
    checkout.commit()
    secret = "an ignored text"
    checkout.write({"file": "edited", "new/untracked": "", "my.key": secret, "library/private": secret, "vault/note": secret})
    (checkout.folder / "deleted").unlink()
    # Git still lists moved/note, and that path now leads to an ignored file.
    shutil.rmtree(checkout.folder / "moved")
    (checkout.folder / "moved").symlink_to("vault")
    Checkout(checkout.folder / "nested", node.url, {"other": secret})

    listed = (await checkout.shell(LIST)).stdout.splitlines()
    plain = [".gitignore", ".gitmodules", "file", "library/.gitignore", "library/code", "new/untracked"]
    assert sorted(listed) == sorted([*(f"{name} f 644 " for name in plain), "link l 777 my.key", "script f 755 "])
    assert (await checkout.run("cat", "../file", subfolder="new")).stdout == "edited"
    assert node.files_with("of the library") and not node.files_with(secret)


async def test_keeps_what_the_command_made_and_undoes_its_edits(checkout: Checkout) -> None:
    checkout.write({"same": "", "edited": "sent", "removed": "sent", "old/gone": "", "back": "1"})
    times = "stat -c %.9Y same back"
    first = await checkout.shell(
        f"{times}; mkdir target; touch target/made ~/cached; echo other >edited; rm removed;"
        " setsid sleep 1000 >/dev/null 2>&1 & echo $! >~/pid"
    )
    assert first.stderr.count(COLD_START) == 1
    seen = [first.stdout.split()]
    shutil.rmtree(checkout.folder / "old")
    for text in ("2", "1"):
        checkout.write({"back": text})
        later = await checkout.shell(f"{times}; cat back; ls target/made ~/cached >/dev/null; kill -0 $(cat ~/pid); test ! -e old")
        *stamps, content = later.stdout.split()
        undone = "buildbuildbuild: undid an earlier command's change of ~/checkout/edited and 1 more\n"
        assert (content, notices(later)) == (text, undone if text == "2" else "")
        seen.append(stamps)
    assert len({same for same, _ in seen}) == 1
    # Even a tool that compares whole seconds sees each edit.
    first_second, second, third = (int(float(back)) for _, back in seen)
    assert first_second < second < third
    assert (await checkout.run("cat", "edited", "removed")).stdout == "sentsent"
    assert COLD_START in (await checkout.shell("test ! -e target -a ! -e ~/cached", "--fresh")).stderr


async def test_an_applied_file_is_not_written_again_unless_it_differs(checkout: Checkout) -> None:
    names = ("applied", "edited-again", "linked", "private")
    checkout.write(dict.fromkeys(names, "1"))
    await checkout.shell(f"printf 2 | tee {' '.join(names)}; ln linked ~/link; chmod 600 private; touch ~/before", "--apply")
    checkout.write({"edited-again": "3"})
    later = await checkout.shell(f"cat {' '.join(names)}; echo; stat -c '%a %h' {' '.join(names)}; test applied -nt ~/before")
    assert later.stdout == "2322\n" + "644 1\n" * len(names)
    inode_and_birth = "stat -c '%i %w' applied"
    applied = await checkout.shell(f"printf 4 >>applied; {inode_and_birth}", "--apply")
    assert (await checkout.shell(inode_and_birth)).stdout == applied.stdout


async def test_two_versions_of_a_file_never_have_the_same_second(checkout: Checkout) -> None:
    """Python takes two such versions of equal length for the same."""
    seconds = set()
    for version in "abcd":
        checkout.write({"file": version})
        seconds.add((await checkout.shell("stat -c %Y file")).stdout)
    assert len(seconds) == 4


async def test_outside_of_ci_no_tag_and_nothing_of_a_deleted_folder_stays(checkout: Checkout) -> None:
    checkout.write({"package/module": ""})
    await checkout.shell("git tag of-a-call; touch package/cache made")
    shutil.rmtree(checkout.folder / "package")
    assert (await checkout.shell("git tag; git fsck --no-dangling; ls")).stdout == "file\nmade\n"


async def test_an_output_that_git_does_not_ignore_is_never_stale(checkout: Checkout) -> None:
    checkout.write({"Makefile": "app: step\n\tcp step app\nstep: file\n\tcp file step\n"})
    await run("make", cwd=checkout.folder)
    for version in "2345":
        checkout.write({"file": version})
        # The second call gets back the older outputs of the client.
        for flags in ((), (), ("--output=app",)):
            assert (await checkout.shell("make --silent; cat app", *flags)).stdout == version
        assert (checkout.folder / "app").read_text() == version
    link = "mkdir -p ~/bin; cp file ~/bin/app; test -L bazel-bin || ln -s ~/bin bazel-bin"
    for version in "67":
        checkout.write({"file": version})
        await checkout.shell(link, "--output=bazel-bin/app")
        assert (checkout.folder / "bazel-bin/app").read_text() == version


async def test_an_output_keeps_an_edit_that_was_saved_meanwhile(cluster: Cluster, work: Path, gates: Path) -> None:
    node = await cluster.add_node(1, f"--sandbox_folder={gates}")
    checkout = Checkout(work / "checkout", node.url, {"src/mine": "old", "src/formatted": "old"})
    script = f"printf new >src/formatted; echo live; until test -e {gates}/open; do sleep 0.1; done"
    with checkout.started("--output=src", "sh", "-c", script) as call:
        assert await call.line() == "live\n"
        checkout.write({"src/mine": "edit"})
        (gates / "open").touch()
        assert (await call.end()).code == 0
    assert [(checkout.folder / "src" / name).read_text() for name in ("mine", "formatted")] == ["edit", "new"]

    (gates / "open").unlink()
    checkout.write({".gitignore": "/src/ignored\n", "src/ignored": "old"})
    with checkout.started("--output=src", "sh", "-c", f"for it in mine ignored other; do printf theirs >src/$it; done; {script}") as call:
        assert await call.line() == "live\n"
        checkout.write({"src/mine": "second edit", "src/ignored": "edit"})
        (gates / "open").touch()
        ended = await call.end()
    assert ended.code == OWN_FAILURE and "src/mine was not fetched, because it has changed here" in ended.stderr
    assert [(checkout.folder / "src" / name).read_text() for name in ("mine", "ignored", "other")] == ["second edit", "edit", "theirs"]


async def test_streams_exit_codes_variables_and_outputs(checkout: Checkout) -> None:
    checkout.binary = TRIAL / "bbb"
    await checkout.run("true")
    checkout.environment["OWN"] = "mine"
    ended = await checkout.shell('seq 400000; echo "$OWN $SET" >&2; exit 7', "--env=OWN", "--env=SET=a=b", code=7)
    assert (ended.stdout, notices(ended)) == ("".join(f"{number}\n" for number in range(1, 400001)), "mine a=b\n")
    assert (await checkout.shell("echo x >>~/count; wc -l <~/count")).stdout == "1\n"
    assert (await checkout.shell("echo x >>~/count; wc -l <~/count")).stdout == "2\n"

    make = "mkdir -p ~/base/logs/a; echo 1 >~/base/app; chmod +x ~/base/app; echo 2 >~/base/logs/a/b"
    make += "; ln -s a ~/base/logs/link; ln -s ~/base out"
    await checkout.shell(make, "--output=out/app", "--output=./out/logs/")
    assert [(checkout.folder / name).read_text() for name in ("out/app", "out/logs/link/b")] == ["1\n", "2\n"]
    assert os.access(checkout.folder / "out/app", os.X_OK)
    outside = await checkout.shell("ln -s /etc/passwd host", "--output=host", code=OWN_FAILURE)
    assert "--output=host was not fetched" in outside.stderr
    to_full_disk = '"$0" run echo >/dev/full'
    full = await run("sh", "-c", to_full_disk, checkout.binary, code=OWN_FAILURE, cwd=checkout.folder, env=checkout.environment)
    assert "cannot print the command's output" in full.stderr
    assert "--image" in (await checkout.run("--env=PATH=/nowhere", "bazel", "test", code=127)).stderr


async def test_ctrl_c_reaches_the_command_and_the_runner_stays(checkout: Checkout) -> None:
    with checkout.started("sh", "-c", "trap 'echo caught; touch ~/mark; exit 1' INT; echo live; while :; do sleep 0.1; done") as call:
        assert await call.line() == "live\n"
        call.process.send_signal(signal.SIGINT)
        ended = await call.end()
    assert (ended.code, ended.stdout) == (130, "caught\n")
    assert notices(await checkout.run("test", "-e", "/build/mark")) == ""


async def test_bad_input_is_refused_before_any_request(work: Path) -> None:
    checkout = Checkout(work / "checkout", "grpc://127.0.0.1:9")
    assert "--secret=UNSET" in (await checkout.run("--secret=UNSET", "true", code=OWN_FAILURE)).stderr
    assert "below the current folder" in (await checkout.run("--output=../up", "true", code=2)).stderr
    assert "must not replace yours" in (await checkout.run("--output=.git", "true", code=2)).stderr
    with (checkout.folder / "dump").open("w") as dump:
        dump.truncate((1 << 30) + 1)
    assert "cannot send dump: it has" in (await checkout.run("true", code=OWN_FAILURE)).stderr
    shutil.rmtree(checkout.folder / ".git")
    checkout.environment["GIT_CEILING_DIRECTORIES"] = str(work)
    assert "run needs a git checkout" in (await checkout.run("true", code=OWN_FAILURE)).stderr


@pytest.mark.warns("NODE_IS_LOST")
async def test_a_call_finds_its_runner_and_is_never_repeated(cluster: Cluster, work: Path) -> None:
    front, *workers = await cluster.add_nodes(0, 1, 1)
    checkout = Checkout(work / "checkout", front.url)
    first = (await checkout.run("true")).stderr
    [holder] = [worker for worker in workers if f"on {worker.name}" in first]
    for _ in range(4):
        assert notices(await checkout.run("true")) == ""
    with checkout.started("sh", "-c", "echo begun; sleep 1000") as call:
        await call.line()
        holder.kill()
        ended = await call.end()
    assert (ended.code, ended.stdout) == (OWN_FAILURE, "") and "is not repeated" in ended.stderr
    assert COLD_START in (await checkout.run("true")).stderr
