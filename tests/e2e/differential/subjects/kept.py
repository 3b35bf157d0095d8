"""Tools that know a file by its size and time, with their caches in a `--sandbox_cache`. Alone, they start with empty caches."""

from lab.actions import Action
from lab.client import ActionFailed, Client

from ..edits import Edit
from ..subject import BUILT, FAILED, VERDICT, Outcome, Remote, Subject

POOL = "kept"
FOLDER = "/tmp/kept"
# Python compares whole seconds. Git compares the inode number too, which ext4 soon uses again.
# make must not find that one input is newer than another.
SCRIPT = """set -e
export PATH=/usr/bin:/bin GIT_DIR=$KEPT/git GIT_WORK_TREE=.
PYTHONPYCACHEPREFIX=$KEPT/python python3 -S main.py >python
git init -q --template=
git -c core.trustctime=false add '*.py'
git write-tree >git
make -s
"""
# With so many inputs, an action gets its folder from the pool.
OTHER_INPUTS = 40


class Kept(Subject):
    shortcuts = ("warm folders",)

    def sources(self, edit: Edit) -> dict[str, str]:
        parts = {f"{name}.py": f"print('{name}', {value})\n" for name, value in edit.expressions().items()}
        return {
            "main.py": f"import {', '.join(sorted(edit.parts))}\n",
            "Makefile": f"main.py: {' '.join(parts)}\n\tfalse\n",
            **parts,
            **{f"other/{number}": "" for number in range(OTHER_INPUTS)},
        }

    async def build(self, edit: Edit, remote: Remote | None) -> Outcome:
        outputs = await (self._build_remotely(edit, remote) if remote else self._build_alone(edit))
        return {VERDICT: BUILT if outputs else FAILED, **outputs}

    async def _build_alone(self, edit: Edit) -> dict[str, str]:
        empty = self.state / str(edit.number)
        empty.mkdir()
        code, _ = await self.run("env", f"KEPT={empty}", "sh", "-c", f"touch -r Makefile *.py\n{SCRIPT}", allowed=(0, 1))
        return {} if code else {name: (self.project / name).read_text() for name in ["python", "git"]}

    async def _build_remotely(self, edit: Edit, remote: Remote) -> dict[str, str]:
        inputs = {name: text.encode() for name, text in self.sources(edit).items()}
        client = Client(remote.port, remote.token)
        try:
            result = await client.build(Action(f"KEPT={FOLDER}\n{SCRIPT}", inputs, ["python", "git"], {"Pool": POOL}))
            is_warm = Action(f"test -s {FOLDER}/git/index # {edit}", platform={"Pool": POOL})
            self.taken["warm folders"] += await client.passes(is_warm)
            return {name: (await client.read(digest)).decode() for name, digest in result.outputs.items()}
        except ActionFailed:
            return {}
        finally:
            await client.close()
