"""Where `--output` writes."""

from pathlib import Path

from lab.runners import OWN_FAILURE, Checkout


async def test_only_a_symlink_that_was_here_before_the_call_is_followed(checkout: Checkout, work: Path) -> None:
    (work / "outside").mkdir()
    checkout.write({".gitignore": "/mine\n"})
    (checkout.folder / "mine").symlink_to("../outside")
    await checkout.shell("mkdir mine; echo 1 >mine/a", "--output=mine/a")
    ended = await checkout.shell("mkdir -p ../outside; ln -s ../outside new; echo 2 >new/b", "--apply", "--output=new/b", code=OWN_FAILURE)
    assert "is no folder here" in ended.stderr
    assert [path.name for path in (work / "outside").iterdir()] == ["a"]
    assert checkout.git("status", "--porcelain") == "?? .gitignore\n?? new"
