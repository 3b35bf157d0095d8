"""Measures how soon a new pull request compiles its edit. `scripts/bench saves` describes it."""

import argparse
import os
import re
import shutil
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from . import tasks
from .buckets import Folder
from .cluster import Cluster
from .runners import COLD_START, Checkout, show, show_bazel, until_saved, until_spares
from .settings import CLIENTS
from .warm_run import ASPECT, TARGETS

ROUNDS = 3

# Stands before a compiler, and prints the time if that gets the edited file.
MARK = '#!/bin/sh\ncase "$*" in *"$EDITED"*) echo "compiling $(date +%s.%N)" >&2 ;; esac\nexec "$@"\n'


@dataclass
class Project:
    title: str
    edited: str
    script: str
    tools: list[Path]
    flags: list[str] = field(default_factory=list)
    warm: str = ""


def cargo(source: Path, tools: Path) -> Project:
    shutil.copytree(CLIENTS / "ripgrep/source", source)
    (source / ".cargo").mkdir(exist_ok=True)
    vendor = show(CLIENTS / "ripgrep/vendor", tools / "vendor")
    (source / ".cargo/config.toml").write_text(f'[source]\ncrates-io.replace-with = "vendor"\nvendor.directory = "{vendor}"\n')
    rust = show(Path(subprocess.check_output(["rustc", "--print", "sysroot"], text=True).strip()), tools / "rust")
    return Project("Cargo: ripgrep", "crates/core/main.rs", f"RUSTC_WRAPPER={tools}/mark cargo build --quiet --offline", [rust])


def go(source: Path, tools: Path) -> Project:
    vendored = CLIENTS / "go/go/src/cmd/vendor/github.com"
    shutil.copytree(vendored / "google/pprof", source)
    shutil.copytree(vendored / "ianlancetaylor/demangle", source / "demangle")
    demangle = "github.com/ianlancetaylor/demangle"
    (source / "demangle/go.mod").write_text(f"module {demangle}\ngo 1.24\n")
    needs = f"require {demangle} v0.0.0\nreplace {demangle} => ./demangle\n"
    (source / "go.mod").write_text(f"module github.com/google/pprof\ngo 1.24\n{needs}")
    (source / "main.go").write_text('package main\nimport "github.com/google/pprof/driver"\nfunc main() { driver.PProf(nil) }\n')
    script = f"GOPROXY=off GOTOOLCHAIN=local go build -toolexec={tools}/mark -o out/pprof"
    return Project("Go: pprof", "internal/driver/cli.go", script, [show(CLIENTS / "go", tools / "go")])


def npm(source: Path, tools: Path) -> Project:
    shutil.copytree(CLIENTS / "rxjs/node_modules/rxjs/src/internal", source / "src/internal")
    for name in ("package.json", "package-lock.json"):
        shutil.copy(CLIENTS / "rxjs" / name, source)
    registry = subprocess.check_output(["npm", "config", "get", "registry"], text=True).strip()
    edited = "src/internal/Observable.ts"
    script = f"""[ -d ~/.npm/_cacache ] || cp -r {show(CLIENTS / "rxjs/cache", tools / "cache")}/. ~/.npm
        npm install --offline --no-audit --no-fund --ignore-scripts --registry={registry}
        {tools}/mark node_modules/.bin/tsc --incremental --tsBuildInfoFile out/state --outDir out --lib es2020,dom --types node {edited}"""
    return Project("npm: RxJS", edited, script, [], ["--keep=node_modules", "--keep=out"])


def cmake(source: Path, tools: Path) -> Project:
    shutil.copytree(CLIENTS / "abseil", source)
    script = f"cmake -G Ninja -B out -DCMAKE_CXX_STANDARD=17 -DCMAKE_CXX_COMPILER_LAUNCHER={tools}/mark && ninja -j2 -C out strings >&2"
    shown = [show(CLIENTS / name, tools / name) for name in ("cmake", "ninja")]
    return Project("CMake: Abseil's strings", "absl/strings/ascii.cc", script, shown, ["--keep=out"])


def bazel(source: Path, tools: Path) -> Project:
    shutil.copytree(CLIENTS / "abseil", source)
    show_bazel(tools)
    edited, environment = "absl/numeric/int128.cc", {"PATH": f"{tools}/bin:/usr/bin:/bin", "HOME": str(source.parent), "USER": "ann"}
    (source / "first.bzl").write_text(ASPECT)
    (source / "targets").write_bytes(subprocess.check_output(["bazel", "--batch", "query", TARGETS], cwd=source, env=environment))
    # Bazel analyses all targets. The aspect has it compile only the edited file.
    flags = f"--copt=-wrapper --copt={tools}/mark --output_groups=first --aspects=//:first.bzl%first --target_pattern_file=targets"
    return Project("Bazel: Abseil", edited, f"bazel build {flags}", [tools], warm=f"bazel build --nobuild {flags}")


PROJECTS: dict[str, Callable[[Path, Path], Project]] = {"cargo": cargo, "go": go, "npm": npm, "cmake": cmake, "bazel": bazel}


async def measure(name: str, binary: Path, folder: Path) -> None:
    tools = folder / "tools"
    tools.mkdir()
    project = PROJECTS[name](folder / "origin", tools)
    (tools / "mark").write_text(MARK.replace("$EDITED", project.edited))
    (tools / "mark").chmod(0o755)
    (folder / "bucket").mkdir()
    node_flags = [f"--sandbox_folder={tools}", "--cache_size=8GiB", "--memory=1GiB", "--write_back"]
    cluster = Cluster(binary, folder / "cluster", Folder(folder / "bucket"), node_flags)
    flags = [f"--env=PATH={':'.join(f'{it}/bin' for it in project.tools)}:/usr/bin:/bin", *project.flags]
    try:
        nodes = await cluster.add_nodes(2, 2)
        origin = Checkout(folder / "origin", nodes[0].url, {".gitignore": "/bazel-*\n/target\n/out\n/node_modules\n"}, binary)

        async def pull_request(expected: str, *more: str) -> float:
            job = origin.clone(folder / f"job-{time.time_ns()}", job=str(time.time_ns()))
            job.write({project.edited: f"{(job.folder / project.edited).read_text()}// {time.time_ns()}\n"})
            job.commit()
            began = time.time()
            said = (await job.shell(project.script, *flags, *more)).stderr
            assert expected in said, said
            # Cargo also repeats what an earlier compile has printed.
            starts = (float(line.split()[1]) - began for line in said.splitlines() if line.startswith("compiling "))
            return min(it for it in starts if it > 0)

        main = origin.clone(folder / "main", job="main")
        warm = [f"--warm={project.warm}"] if project.warm else []
        saved = await until_saved(main, main.shell(project.script, *flags, "--save", *warm), 600)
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
