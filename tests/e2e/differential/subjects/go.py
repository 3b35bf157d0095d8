"""`go test` with Go's own cache, and with `gocacheprog`."""

import re
import shutil

from ..edits import Change, Edit
from ..subject import BUILT, FAILED, VERDICT, Outcome, Places, Remote, Subject

# Go's cache of test results knows the files that a test uses through the package os, but not through syscall.
TEST = """package parts
import ("syscall"; "testing")
func TestParts(t *testing.T) {
    t.Log(parts)
    if syscall.Unlink("../fail-once") == nil { t.Fail() }
}
"""
# Most of the time goes into compiling the standard library.
FAST = ["-vet=off", "-gcflags=all=-N -l -dwarf=false"]


class Go(Subject):
    shortcuts = ("remote hits", "local hits", "cached tests")

    def __init__(self, places: Places, side: str) -> None:
        super().__init__(places, side)
        (self.state / "go").symlink_to(places.clients / "go/bin/go")
        self.environment |= {"GOROOT": str(places.clients / "go/go"), "GOPATH": str(self.state / "modules")}
        self.environment |= {"GOTOOLCHAIN": "local", "GOPROXY": "off", "GOFLAGS": "-buildvcs=false", "CGO_ENABLED": "0"}

    def sources(self, edit: Edit) -> dict[str, str]:
        return {
            "go.mod": "module parts\ngo 1.24\n",
            "parts.go": "package parts\nvar parts = map[string]int{}\n",
            "parts_test.go": TEST,
            **{f"{name}.go": f'package parts\nfunc init() {{ parts["{name}"] = {value} }}\n' for name, value in edit.expressions().items()},
        }

    async def build(self, edit: Edit, remote: Remote | None) -> Outcome:
        if edit.change is Change.FIRST:
            await self.run("go", "telemetry", "off")
        await self._connect(remote, is_new_machine=edit.change is Change.NEW_MACHINE)
        verdicts = []
        if edit.change is Change.FAIL_ONCE:
            for is_new_machine in [False, True]:
                await self._connect(remote, is_new_machine)
                await self.run("go", "clean", "-testcache")
                (self.folder / "fail-once").touch()
                verdicts += re.findall(r"--- (\w+)", await self._test())
                (self.folder / "fail-once").unlink(missing_ok=True)
        said = await self._test()
        if "[build failed]" in said or "[setup failed]" in said:
            return {VERDICT: FAILED}
        verdicts += re.findall(r"--- (\w+)", said)
        return {VERDICT: BUILT, "program": " ".join(re.findall(r"map\[.*\]", said)), "test": " ".join(verdicts)}

    async def _connect(self, remote: Remote | None, is_new_machine: bool) -> None:
        if remote:
            if is_new_machine:
                shutil.rmtree(self.state / ".cache")
            self.environment.pop("GOCACHEPROG", None)
            await self.connect("go", remote, "GOCACHEPROG")
            self.environment["GOCACHEPROG"] += f" --stats --header={remote.header}"

    async def _test(self) -> str:
        _, said = await self.run("go", "test", "-v", *FAST, ".", allowed=(0, 1))
        self.taken.update({kind: int(count) for count, kind in re.findall(r"(\d+) (\w+ hits)", said)})
        self.taken["cached tests"] += "(cached)" in said
        return said
