"""Walks the commits of a project through a recipe of the manual, with and without `--keep`, and compares each job with a new machine."""

import hashlib
import random
import subprocess
from dataclasses import dataclass, field
from pathlib import Path

from lab.cluster import Cluster
from lab.node import Node
from lab.processes import Finished, run
from lab.recipes import Recipe, Toolchain, add_node_with_short_hold, show_toolchain
from lab.runners import COLD_START, Checkout, until_no_runner_is_held, until_saved, until_spares

from .programs import PARTS
from .recipe_projects import PROJECTS, Project

COMMITS_PER_ROUND = 4
PULL_REQUESTS = [f"pr-{number}" for number in range(64)]
RULES = """
[[rule]]
token = "main"
rights = ["execute", "upload", "run", "events"]

[[rule]]
token = "pr-*"
rights = ["execute", "upload", "run", "events"]
scope = "{identity}"

[[rule]]
anyone = true
rights = ["pages"]
"""


@dataclass
class Walk:
    project: Project
    recipe: Recipe
    toolchain: Toolchain
    node: Node
    origin: Checkout
    work: Path
    rounds: int = 0
    jobs: int = 0
    # What a new machine gives for each tree of git.
    expected: dict[str, Finished] = field(default_factory=dict)

    @staticmethod
    async def start(name: str, cluster: Cluster, work: Path, gates: Path) -> "Walk":
        project = PROJECTS[name]
        toolchain = show_toolchain(name, gates)
        toolchain.settings |= project.variables
        tokens = "".join(f'"{caller}" = "{hashlib.sha256(f"bbb_{caller}".encode()).hexdigest()}"\n' for caller in ["main", *PULL_REQUESTS])
        (work / "policy.toml").write_text(f"[tokens]\n{tokens}{RULES}")
        node = await add_node_with_short_hold(cluster, 2, f"--sandbox_folder={gates}", f"--policy={work}/policy.toml")
        origin = Checkout(work / "origin", node.url, project.first_files())
        await run("sh", "-ec", project.lock, cwd=origin.folder, env=toolchain.variables | {"HOME": str(work / "author")})
        return Walk(project, Recipe.of(name), toolchain, node, origin, work)

    async def round(self, fault: str, restarts: bool) -> None:
        """Main saves an edit. A pull request then has the fault, mends it, and has it again.

        So the fault meets main's save, and then the runner of a job that has passed.
        """
        self.origin.git("switch", "--quiet", "main")
        for part in random.sample(PARTS, 2):
            self.origin.write(self.project.part(part, random.choice("123456789")))
        self.origin.commit()
        await self.compare("main", "an edit", passes=True)
        if restarts:
            await self.node.stop()
            await self.node.start()
        else:
            await until_spares(self.node, 1, 600)

        caller = PULL_REQUESTS[self.rounds]
        self.origin.git("switch", "--quiet", "-c", caller)
        for name, text in self.project.faults()[fault].items():
            if text is None:
                (self.origin.folder / name).unlink()
            else:
                self.origin.write({name: text})
        self.origin.commit()
        await self.compare(caller, fault, passes=False)
        self.origin.git("revert", "--no-edit", "HEAD")
        await self.compare(caller, f"the mend of {fault}", passes=True)
        self.origin.git("revert", "--no-edit", "HEAD")
        await self.compare(caller, f"{fault}, again", passes=False)
        self.rounds += 1

    @property
    def command(self) -> list[str]:
        """Its stdout has only what the built program prints."""
        return ["sh", "-ec", f'"$@" >&2; {self.project.show}', "sh", *self.recipe.command]

    async def compare(self, caller: str, change: str, passes: bool) -> None:
        expected = await self.on_new_machine()
        assert (expected.code == 0) == passes, f"a new machine, after {change}:\n{expected.output}"
        # This also waits for spares that are being warmed.
        await until_no_runner_is_held(self.node, 600)
        # Each way has a repository of its own, and so its own saves and runners.
        for repository, keeping in {"kept": self.recipe.keeping or [self.project.other_keep], "plain": []}.items():
            self.jobs += 1
            job = self.origin.clone(self.work / f"job-{self.jobs}", job=str(self.jobs))
            job.git("remote", "set-url", "origin", f"https://example.com/team/{repository}")
            job.environment["BBB_TOKEN"] = f"bbb_{caller}"
            flags = [*self.toolchain.flags, *keeping]
            if caller == "main":
                call = await until_saved(job, job.run(*flags, *self.recipe.saving, "--", *self.command), 600)
            else:
                call = await job.run(*flags, "--", *self.command, code=None)
            context = f"{caller} with {keeping}, after {change}:\n{call.stderr}"
            print(context)
            assert (call.code, call.stdout) == (expected.code, expected.stdout), context
            assert (COLD_START in call.stderr) == (caller == "main" and self.rounds == 0), context

    async def on_new_machine(self) -> Finished:
        """Runs the recipe in a fresh clone with an empty home folder, once for each tree."""
        tree = self.origin.git("rev-parse", "HEAD^{tree}")
        if tree in self.expected:
            return self.expected[tree]
        home = self.work / "new-machine"
        clone = self.origin.clone(home / "checkout")
        variables = self.toolchain.variables | {"HOME": str(home), "USER": "ann"}
        # Java does not read HOME.
        variables["JAVA_TOOL_OPTIONS"] = f"-Duser.home={home}"
        self.expected[tree] = await run(*self.command, code=None, cwd=clone.folder, env=variables)
        if self.expected[tree].code == 0:
            for flag in self.recipe.keeping:
                assert any((home / flag.removeprefix("--keep=~/")).iterdir()), f"the tool does not use the folder of {flag}"
        if self.recipe.command[0] == "bazel":
            await run("bazel", "shutdown", cwd=clone.folder, env=variables)
        subprocess.run(["sh", "-c", 'find "$0" -type d -exec chmod u+w {} + && rm -rf "$0"', home], check=True)
        return self.expected[tree]
