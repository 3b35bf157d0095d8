"""The stores of downloads that pass to later jobs, each with its real tool."""

import itertools
import shlex
from dataclasses import dataclass
from pathlib import Path

import pytest

from lab.cluster import Cluster
from lab.node import Node
from lab.processes import Finished, run
from lab.recipes import Recipe, Toolchain, add_node_with_short_hold, show_toolchain
from lab.runners import COLD_START, Checkout, until_no_runner_is_held, until_saved

from .stores import DOWNLOAD, SERVER, STORES, Store

JOB_NUMBERS = itertools.count()
TOOLS = {"cargo": (), "go": ("go",), "npm": ("npm",), "pnpm": ("npm", "pnpm")}
EACH_STORE = [pytest.param(name, marks=pytest.mark.tools(*tools)) for name, tools in TOOLS.items()]
EACH_VARIABLE = [
    pytest.param(name, variable, marks=pytest.mark.tools(*tools)) for name, tools in TOOLS.items() for variable in STORES[name].variables
]
UNCHECKED = {
    "cargo": "Cargo checks a crate only when it downloads it",
    "go": "Go trusts the file NAME.ziphash beside an archive",
    "pnpm": "pnpm checks only the files that are newer than their download",
}


@dataclass
class Jobs:
    store: Store
    toolchain: Toolchain
    node: Node
    origin: Checkout

    async def next(self, script: str, *flags: str, code: int | None = 0) -> Finished:
        """A new job. Unless it is fresh, it begins when the earlier one no longer holds its runner."""
        if "--fresh" not in flags:
            await until_no_runner_is_held(self.node)
        name = f"job-{next(JOB_NUMBERS)}"
        job = self.origin.clone(self.origin.folder.parent / name, job=name)
        call = job.run(*self.toolchain.flags, *flags, "--", "python3", "serve.py", script, code=code)
        return await (until_saved(job, call) if "--save" in flags else call)

    async def after(self, change: str) -> tuple[Finished, Finished]:
        """The job that takes over the runner of a job with that change, and the one that starts from the save of such a job."""
        first = await self.next(f"{self.store.use}; {change}")
        assert first.stdout == "42\n" and DOWNLOAD in first.stderr, first.output
        in_same_runner = await self.next(self.store.use, code=None)
        assert COLD_START not in in_same_runner.stderr, in_same_runner.stderr

        await self.next(f"{self.store.use}; {change}", "--fresh", "--save")
        await self.node.stop()
        await self.node.start()
        from_save = await self.next(self.store.use, code=None)
        assert "the save " in from_save.stderr and COLD_START not in from_save.stderr, from_save.stderr
        return in_same_runner, from_save


@pytest.fixture
async def jobs(cluster: Cluster, work: Path, gates: Path, name: str) -> Jobs:
    store = STORES[name]
    toolchain = show_toolchain(name, gates)
    toolchain.settings |= store.settings
    node = await add_node_with_short_hold(cluster, 1, f"--sandbox_folder={gates}")
    origin = Checkout(work / "origin", node.url, {"serve.py": SERVER, ".gitignore": "/target\n/node_modules\n"})
    for path, content in store.files.items():
        (origin.folder / path).parent.mkdir(parents=True, exist_ok=True)
        (origin.folder / path).write_bytes(content.encode() if isinstance(content, str) else content)
    await run("python3", "serve.py", store.lock, cwd=origin.folder, env=toolchain.variables | {"HOME": str(work / "author")})
    origin.commit()
    return Jobs(store, toolchain, node, origin)


@pytest.mark.parametrize("name", EACH_STORE)
async def test_later_jobs_download_nothing_and_get_no_edit_of_the_unpacked_copy(jobs: Jobs, name: str) -> None:
    for job in await jobs.after(jobs.store.edit_unpacked_copy):
        assert (job.code, job.stdout) == (0, "42\n") and DOWNLOAD not in job.stderr, job.output


@pytest.mark.release
@pytest.mark.parametrize(("name", "variable"), EACH_VARIABLE)
async def test_a_store_passes_on_where_its_variable_says(jobs: Jobs, variable: str) -> None:
    jobs.toolchain.settings[variable] = "/build/elsewhere"
    for job in await jobs.after("test -d ~/elsewhere"):
        assert (job.code, job.stdout) == (0, "42\n") and DOWNLOAD not in job.stderr, job.output


@pytest.mark.release
@pytest.mark.parametrize("name", EACH_STORE)
async def test_a_later_job_gets_no_altered_entry_that_the_tool_checks(jobs: Jobs, name: str) -> None:
    for job in await jobs.after(jobs.store.alter_entry):
        if name in UNCHECKED:
            assert (job.code, job.stdout) == (0, "41\n"), f"it is no longer true that {UNCHECKED[name]}"
        else:
            assert job.stdout == ("42\n" if job.code == 0 else ""), job.output


@pytest.mark.release
@pytest.mark.tools("npm", "pnpm")
@pytest.mark.parametrize("name", ["pnpm"])
async def test_an_edit_through_a_hard_link_of_pnpm_reaches_no_later_job(jobs: Jobs) -> None:
    # pnpm overlooks an edit in the first moments after the download. This one has the time of a later step.
    for job in await jobs.after("echo 41 >node_modules/answer/value; touch -d '1 second' node_modules/answer/value"):
        assert (job.code, job.stdout) == (0, "42\n"), job.output


@pytest.mark.release
@pytest.mark.parametrize("name", ["cargo"])
async def test_the_recipe_for_cargo_compiles_no_dependency_again(jobs: Jobs) -> None:
    """Each job unpacks the dependency anew, which must not make it look changed."""
    recipe = Recipe.of("cargo")
    script = shlex.join(recipe.command)
    assert "Compiling answer" in (await jobs.next(script, *recipe.keeping, *recipe.saving)).stderr
    later = [await jobs.next(script, *recipe.keeping)]
    await jobs.node.stop()
    await jobs.node.start()
    later.append(await jobs.next(script, *recipe.keeping))
    for job in later:
        assert "Compiling app" in job.stderr and "Compiling answer" not in job.stderr, job.stderr
