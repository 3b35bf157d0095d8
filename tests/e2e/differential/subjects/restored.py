"""Tools that compare times. Alone they keep their output folder. With the cluster, each build restores and saves it, as a CI job does."""

import re
import shutil
from collections.abc import Sequence
from typing import ClassVar

from ..edits import Edit
from ..subject import BUILT, FAILED, VERDICT, Outcome, Remote, Subject
from .c_program import c_sources

OUTPUTS = "out"
MAKEFILE = """out/app: $(patsubst %.c,out/%.o,$(sort $(wildcard *.c)))
\tgcc $^ -o $@
out/%.o: %.c
\tmkdir -p out && gcc -MMD -MP -c $< -o $@
-include out/*.d
"""


class Restored(Subject):
    shortcuts = ("restores",)
    compares_times = True
    command: ClassVar[Sequence[str]]
    failure_code: ClassVar[int]
    program: ClassVar[str]
    # Finds what was compiled in the command's output. A restore after which everything is compiled would be right, but useless.
    compiled: ClassVar[str]

    async def build(self, edit: Edit, remote: Remote | None) -> Outcome:
        key = f"{self.name()}-{edit.number}"
        if remote:
            said = await self._cache(remote, "restore", key, f"--fallback={self.name()}-")
            self.taken["restores"] += said.startswith("fallback")
        code, said = await self.run(*self.command, allowed=(0, self.failure_code))
        outcome = {VERDICT: FAILED if code else BUILT, "compiled": " ".join(re.findall(self.compiled, said))}
        if not code:
            outcome["program"] = await self.output(self.project / OUTPUTS / self.program)
        if remote:
            await self._cache(remote, "save", key, OUTPUTS)
            shutil.rmtree(self.project / OUTPUTS)
        return outcome

    async def _cache(self, remote: Remote, *arguments: str) -> str:
        return await self.output("buildbuildbuild", "cache", *arguments, f"--server={remote.server}", f"--header={remote.header}")


class Make(Restored):
    command = ("make",)
    failure_code = 2
    program = "app"
    compiled = r"-o (out/\S+)"

    def sources(self, edit: Edit) -> dict[str, str]:
        return {"Makefile": MAKEFILE, **c_sources(edit)}


class Cargo(Restored):
    command = ("cargo", "build", "--offline", f"--target-dir={OUTPUTS}", "--config=profile.dev.debug=false")
    failure_code = 101
    program = "debug/app"
    compiled = r"Compiling (\w+)"

    def sources(self, edit: Edit) -> dict[str, str]:
        parts = edit.expressions()
        modules = "".join(f"mod {name};\n" for name in parts)
        calls = "".join(f'show::part("{name}", {name}::VALUE); ' for name in parts)
        return {
            "Cargo.toml": '[workspace]\n[package]\nname = "app"\nedition = "2021"\n[dependencies]\nshow.path = "show"\n',
            "show/Cargo.toml": '[package]\nname = "show"\nedition = "2021"\n',
            "show/src/lib.rs": 'pub fn part(name: &str, value: u32) { print!("{name}={value} ") }\n',
            "src/main.rs": f"{modules}fn main() {{ {calls}}}\n",
            **{f"src/{name}.rs": f"pub const VALUE: u32 = {value};\n" for name, value in parts.items()},
        }
