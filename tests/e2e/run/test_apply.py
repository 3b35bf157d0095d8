"""`--apply` leaves the checkout as the command would have left it here."""

import random
import shutil
from pathlib import Path

import pytest

from lab.cluster import Cluster
from lab.node import Node
from lab.processes import run
from lab.runners import OWN_FAILURE, Checkout, notices

pytestmark = pytest.mark.release

LIST = "find . -name .git -prune -o ! -type d -printf '%P %y %m %l ' \\( -type f -exec cksum {} \\; -o -printf '\\n' \\) | sort"
FILES = {name: f"{name}\n" for name in ("edited", "same", "touched", "removed", "script", "to-folder", "to-link", "to-file/a/b", "in/a")}
CHANGES = (
    "echo more >>edited; touch touched; rm removed; chmod +x script; mkdir -p new/deep; seq 500000 >new/deep/large; : >':(top)*'"
    "; rm to-folder; mkdir to-folder; echo 1 >to-folder/a; rm -r to-file; echo 2 >to-file; ln -sf /etc/passwd to-link"
    "; ln -sfn same moved-link; rm link-to-folder; mkdir link-to-folder; echo 3 >link-to-folder/a; echo 4 >library/code; : >library/new.log"
)


@pytest.mark.parametrize("job", ["", "of CI"])
async def test_all_kinds_of_changes_come_back_and_stay(node: Node, work: Path, job: str) -> None:
    checkout = Checkout(work / "checkout", node.url, FILES | {".gitignore": "*.log\n"})
    checkout.environment |= {"BBB_JOB": job} if job else {}
    checkout.git("submodule", "--quiet", "add", str(Checkout(work / "library", node.url, {"code": ""}).folder), "library")
    await checkout.here("ln -s edited moved-link; ln -s in link-to-folder")
    checkout.commit()
    before = (await checkout.here(LIST)).stdout
    shutil.copytree(checkout.folder, work / "local", symlinks=True)
    expected = (await run("sh", "-ec", f"{CHANGES}; {LIST}", cwd=work / "local")).stdout

    ended = await checkout.run("--apply", "sh", "-ec", f"cd ..; {CHANGES}; exit 3", subfolder="in", code=3)
    assert "applied the changes of :(top)*, edited, " in ended.stderr and "touched" not in ended.stderr
    assert (await checkout.here(LIST)).stdout == expected
    later = await checkout.shell(LIST, "--apply")
    assert later.stdout == expected and "undid" not in later.stderr and "applied" not in later.stderr
    assert (await checkout.shell("git status --porcelain")).stdout == (await checkout.here("git status --porcelain")).stdout

    # What is taken back here is gone there, even if no call has sent it.
    await checkout.shell("echo again >>edited; mkdir brief; : >brief/a; rm same", "--apply")
    await checkout.here("git reset -q --hard; git clean -qfd; cd library; git reset -q --hard; git clean -qf")
    later = await checkout.shell(f"test ! -e brief; {LIST}", "--apply")
    assert (later.stdout, notices(later)) == (before, "")


async def test_in_ci_the_changes_of_earlier_steps_come_too(checkout: Checkout) -> None:
    checkout.environment["BBB_JOB"] = "1"
    await checkout.shell("echo 2 >file; echo 3 >made; sleep 0.1; echo 4 >later")
    await checkout.run("--apply", "--output=file", "true")
    assert (await checkout.here("cat file made later; test later -nt made")).stdout == "2\n3\n4\n"


async def test_ignored_files_stay_there_and_are_not_stored(checkout: Checkout, node: Node, work: Path) -> None:
    checkout.write({".gitignore": "/target\n*.gen\n", "target/tracked": "", "deleted.gen": "", "in/.gitignore": "!*.gen\n"})
    checkout.git("add", "--force", "target/tracked", "deleted.gen")
    checkout.commit()
    checkout.write({".git/info/exclude": "local\n", "venv/.gitignore": "*\n", "../.config/git/ignore": "global\n", "mine.gen": "mine"})
    await checkout.here("rm deleted.gen")
    ignored = "target/a mine.gen local global venv/a cache/a later nested/a"
    script = "mkdir venv cache; echo '*' >cache/.gitignore; echo later >>.gitignore; git init -q nested; ln -s ~/.cache bazel-bin"
    script += f"; echo left-$((6 * 7)) | tee {ignored} >/dev/null; echo 1 | tee target/tracked deleted.gen in/a.gen"
    ended = await checkout.shell(script, "--apply")
    assert "applied the changes of .gitignore, deleted.gen, in/a.gen, target/tracked\n" in ended.stderr
    assert (checkout.folder / "mine.gen").read_text() == "mine"
    assert {"/root/checkout/" in path for path in node.files_with("left-42")} == {True}
    await checkout.shell(f"ls {ignored}")
    await checkout.here("git rm -qf --cached .gitignore; echo '*' >.gitignore")
    assert "applied" not in (await checkout.shell("echo left-$((6 * 7)) >>said; cat file >>said", "--apply")).stderr
    assert {"/root/checkout/" in path for path in node.files_with("left-42")} == {True}


async def test_what_has_changed_here_meanwhile_is_kept_and_named(cluster: Cluster, work: Path, gates: Path) -> None:
    node = await cluster.add_node(1, f"--sandbox_folder={gates}")
    names = ("both", "equal", "theirs", "mine", "removed-there", "removed-here", "linked/a", "folder/a")
    checkout = Checkout(work / "checkout", node.url, dict.fromkeys(names, "old") | {".gitignore": "*.o\n", "folder/a.o": ""})
    (checkout.folder / "theirs").chmod(0o600)
    script = "for it in both equal theirs removed-here linked/a new; do printf new >$it; done; rm -r removed-there folder; : >folder"
    script += f"; mkdir .GIT; : >.GIT/config; : >.git/hooks/pre-commit; echo live; until test -e {gates}/apply; do sleep 0.1; done"
    with checkout.started("--apply", "sh", "-ec", script) as call:
        assert await call.line() == "live\n"
        checkout.write({"both": "edit", "equal": "new", "mine": "edit", "removed-there": "edit", "new": "edit"})
        await checkout.here("rm removed-here; mv linked ../outside; ln -s ../outside linked")
        (gates / "apply").touch()
        ended = await call.end()
    assert ended.code == OWN_FAILURE and "applied the changes of folder/a, theirs\n" in ended.stderr
    for name in ("both", "removed-there", "removed-here"):
        assert f"{name} was not applied, because it has changed here during the call" in ended.stderr
    assert all(f"{name} was not applied" in ended.stderr for name in ("new", "linked/a", "folder", ".GIT/config"))
    found = await checkout.here("cat both mine removed-there new theirs ../outside/a; stat -c %a theirs; ls -d .GIT .git/hooks/*t", None)
    assert found.stdout == "editeditediteditnewold600\n"
    assert "undid" not in (await checkout.shell('test "$(cat both new)" = editedit')).stderr


async def test_changes_that_cannot_come_back_fail_the_call(checkout: Checkout) -> None:
    ended = await checkout.shell("echo 2 >file; sleep 1000", "--apply", "--timeout=2s", code=124)
    assert "nothing was applied" in ended.stderr
    ended = await checkout.shell("echo 2 >file; : >\"$(printf 'a\\377')\"", "--apply", code=OWN_FAILURE)
    assert "nothing was applied" in ended.stderr and "is not UTF-8" in ended.stderr
    assert checkout.git("status", "--porcelain") == ""
    await checkout.shell("test ! -e a?; echo 3 >file", "--apply")
    assert checkout.git("status", "--porcelain") == "M file"


async def test_empty_folders_give_way_to_a_file(checkout: Checkout) -> None:
    (checkout.folder / "a/b/c").mkdir(parents=True)
    await checkout.shell("echo 1 >a", "--apply")
    assert (checkout.folder / "a").read_text() == "1\n"


async def test_random_changes_on_both_sides(checkout: Checkout, work: Path, seed: int) -> None:
    def step() -> str:
        path = "/".join(random.choices("ab", k=random.randint(1, 3)))
        parents = [path[:end] for end in range(1, len(path), 2)]
        make_way = "".join(f"test -d {it} -a ! -L {it} || {{ rm -f {it}; mkdir {it}; }}; " for it in parents) + f"rm -rf {path}"
        new = f"echo {random.randrange(3)} >{path}"
        return f"{make_way}; " + random.choice([new, new, f"{new}; chmod +x {path}", f"ln -s ../a {path}", "true"])

    for number in range(20):
        checkout.environment |= {"BBB_JOB": "1"} if number == 10 else {}
        await checkout.here("; ".join(step() for _ in range(random.randrange(3))))
        if random.random() < 0.3:
            checkout.commit()
        shutil.copytree(checkout.folder, work / str(number), symlinks=True)
        script = "; ".join([*(step() for _ in range(4)), LIST])
        expected = (await run("sh", "-ec", script, cwd=work / str(number))).stdout
        ended = await checkout.shell(script, "--apply")
        assert (ended.stdout, (await checkout.here(LIST)).stdout) == (expected, expected) and "undid" not in ended.stderr, script


async def test_outside_of_ci_it_brings_only_what_its_own_call_has_changed(checkout: Checkout) -> None:
    checkout.write({"file": "my edit", "mine": "my new file", ".gitignore": "/target\n"})
    generate = "test -e generated || echo 1 >generated"
    await checkout.shell(f"git -c user.name=A -c user.email=a@example.com stash -qu; {generate}; mkdir target; touch stray target/a")
    ended = await checkout.shell(f"test -e target/a -a ! -e stray; {generate}", "--apply")
    assert "applied the changes of generated\n" in ended.stderr
    assert (await checkout.here("cat file mine; test ! -e stray")).stdout == "my editmy new file"
