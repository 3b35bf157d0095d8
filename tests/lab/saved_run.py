"""Measures how soon a new pull request compiles its edit with each recipe of the manual. `scripts/bench saves` describes it."""

import argparse
import os
import re
import shlex
import shutil
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from . import tasks
from .buckets import Folder
from .cluster import Cluster
from .recipes import Recipe, show_toolchain
from .runners import COLD_START, Checkout, show, until_saved, until_spares
from .settings import CLIENTS
from .warm_run import ASPECT, TARGETS

ROUNDS = 3

# Stands before a compiler, and prints the time if that gets the edited file.
MARK = '#!/bin/sh\ncase "$*" in *"$EDITED"*) echo "compiling $(date +%s.%N)" >&2 ;; esac\nexec "$@"\n'


@dataclass
class Project:
    title: str
    edited: str
    # The parts of the recipe to replace, so that it marks the compile and runs no tests.
    replaced: dict[str, str]
    new_line: str = "// {}"


def cargo(source: Path, tools: Path) -> Project:
    shutil.copytree(CLIENTS / "ripgrep/source", source)
    (source / ".cargo").mkdir(exist_ok=True)
    vendor = show(CLIENTS / "ripgrep/vendor", tools / "vendor")
    (source / ".cargo/config.toml").write_text(f'[source]\ncrates-io.replace-with = "vendor"\nvendor.directory = "{vendor}"\n')
    return Project("Cargo: ripgrep", "crates/core/main.rs", {"cargo test": f"RUSTC_WRAPPER={tools}/mark cargo build --quiet"})


def go(source: Path, tools: Path) -> Project:
    vendored = CLIENTS / "go/go/src/cmd/vendor/github.com"
    shutil.copytree(vendored / "google/pprof", source)
    shutil.copytree(vendored / "ianlancetaylor/demangle", source / "demangle")
    demangle = "github.com/ianlancetaylor/demangle"
    (source / "demangle/go.mod").write_text(f"module {demangle}\ngo 1.24\n")
    needs = f"require {demangle} v0.0.0\nreplace {demangle} => ./demangle\n"
    (source / "go.mod").write_text(f"module github.com/google/pprof\ngo 1.24\n{needs}")
    (source / "main.go").write_text('package main\nimport "github.com/google/pprof/driver"\nfunc main() { driver.PProf(nil) }\n')
    return Project("Go: pprof", "internal/driver/cli.go", {"go test -count=1 ./...": f"go build -toolexec={tools}/mark -o out/pprof"})


def npm(source: Path, tools: Path) -> Project:
    shutil.copytree(CLIENTS / "rxjs/node_modules/rxjs/src/internal", source / "src/internal")
    for name in ("package.json", "package-lock.json"):
        shutil.copy(CLIENTS / "rxjs" / name, source)
    registry = subprocess.check_output(["npm", "config", "get", "registry"], text=True).strip()
    edited = "src/internal/Observable.ts"
    # The copy stands for the downloads of a cold runner.
    download = f"[ -d ~/.npm/_cacache ] || cp -r {show(CLIENTS / 'rxjs/cache', tools / 'cache')}/. ~/.npm"
    install = f"{download}; npm ci --offline --ignore-scripts --registry={registry}"
    build = f"{tools}/mark node_modules/.bin/tsc --outDir out --lib es2020,dom --types node {edited}"
    return Project("npm: RxJS", edited, {"npm ci": install, "npm test": build})


def cmake(source: Path, tools: Path) -> Project:
    shutil.copytree(CLIENTS / "abseil", source)
    replaced = {
        "-G Ninja": "-G Ninja -DCMAKE_CXX_STANDARD=17",
        "cmake --build build": f"CCACHE_PREFIX={tools}/mark cmake --build build -j2 --target strings >&2",
        "ctest --test-dir build": "",
    }
    # ccache compiles nothing for a new comment.
    return Project("CMake: Abseil's strings", "absl/strings/ascii.cc", replaced, new_line="static_assert({} > 0);")


def bazel(source: Path, tools: Path) -> Project:
    shutil.copytree(CLIENTS / "abseil", source)
    edited, environment = "absl/numeric/int128.cc", {"PATH": f"{tools}/bin:/usr/bin:/bin", "HOME": str(source.parent), "USER": "ann"}
    (source / "first.bzl").write_text(ASPECT)
    (source / "targets").write_bytes(subprocess.check_output(["bazel", "--batch", "query", TARGETS], cwd=source, env=environment))
    # Bazel analyses all targets. The aspect has it compile only the edited file.
    flags = f"--copt=-wrapper --copt={tools}/mark --output_groups=first --aspects=//:first.bzl%first --target_pattern_file=targets"
    return Project("Bazel: Abseil", edited, {"bazel test": "bazel build", "//...": flags})


def adapted(words: list[str], project: Project) -> list[str]:
    """The words of a recipe with the project's replacements."""
    line = shlex.join(words)
    for old, new in project.replaced.items():
        assert old in line, f"the recipe has no `{old}`"
        line = line.replace(old, new)
    return shlex.split(line)


PROJECTS: dict[str, Callable[[Path, Path], Project]] = {"cargo": cargo, "go": go, "npm": npm, "cmake": cmake, "bazel": bazel}


async def measure(name: str, binary: Path, folder: Path) -> None:
    tools = folder / "tools"
    tools.mkdir()
    toolchain = show_toolchain(name, tools)
    project = PROJECTS[name](folder / "origin", tools)
    recipe = Recipe.of(name)
    saving_call = adapted([*recipe.saving, "--", *recipe.command], project)
    call = saving_call[saving_call.index("--") :]
    (tools / "mark").write_text(MARK.replace("$EDITED", project.edited))
    (tools / "mark").chmod(0o755)
    (folder / "bucket").mkdir()
    node_flags = [f"--sandbox_folder={tools}", "--cache_size=8GiB", "--memory=1GiB", "--write_back"]
    cluster = Cluster(binary, folder / "cluster", Folder(folder / "bucket"), node_flags)
    flags = [*toolchain.flags, *recipe.keeping]
    try:
        nodes = await cluster.add_nodes(2, 2)
        origin = Checkout(folder / "origin", nodes[0].url, {".gitignore": "/bazel-*\n/target\n/build\n/out\n/node_modules\n"}, binary)

        async def pull_request(expected: str, *more: str) -> float:
            job = origin.clone(folder / f"job-{time.time_ns()}", job=str(time.time_ns()))
            job.write({project.edited: f"{(job.folder / project.edited).read_text()}{project.new_line.format(time.time_ns())}\n"})
            job.commit()
            began = time.time()
            said = (await job.run(*flags, *more, *call)).stderr
            assert expected in said, said
            # A tool may also repeat what an earlier compile has printed.
            starts = (float(line.split()[1]) - began for line in said.splitlines() if line.startswith("compiling "))
            return min(it for it in starts if it > 0)

        main = origin.clone(folder / "main", job="main")
        saved = await until_saved(main, main.run(*flags, *saving_call), 600)
        cold, new, spare = [], [], []
        for _ in range(ROUNDS):
            await cluster.stop_all()
            await cluster.start(nodes)
            await until_spares(nodes[0], len(nodes), 600)
            spare.append(await pull_request("starts a spare runner"))
            await until_spares(nodes[0], len(nodes), 600)
            cold.append(await pull_request(COLD_START, "--fresh"))
            await cluster.stop_all()
            await cluster.start(nodes)
            new.append(await pull_request("the save "))
        [size] = re.findall(r"the save \S+ of (\S+ \w+)", saved.stderr)
        print(f"| {project.title} | {size} | {' | '.join(f'{statistics.median(it):.1f} s' for it in (cold, new, spare))} |", flush=True)
    finally:
        await cluster.close()


async def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("binary", type=Path)
    parser.add_argument("projects", nargs="*", default=list(PROJECTS))
    options = parser.parse_args()
    print(f"Medians of {ROUNDS}:\n| project | save | a cold runner | right after a restart | once spares are ready |", flush=True)
    for name in options.projects:
        # Actions cannot be shown a folder below /tmp.
        folder = Path(tempfile.mkdtemp(prefix="bbb-saves.", dir="/var/tmp"))
        os.chmod(folder, 0o755)
        try:
            await measure(name, options.binary.resolve(), folder)
        finally:
            subprocess.run(["sh", "-c", 'find "$0" -type d -exec chmod u+w {} + && rm -rf "$0"', folder], check=True)


if __name__ == "__main__":
    tasks.run(main())
