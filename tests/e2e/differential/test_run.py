"""Walks commits and edits through `run`. Each verdict and output must equal that of a fresh checkout on this machine."""

import asyncio
import os
import random
import shlex
import shutil
import signal
import subprocess
from dataclasses import dataclass
from pathlib import Path

import pytest

from lab.cluster import Cluster
from lab.processes import run
from lab.runners import COLD_START, Checkout, show, show_bazel
from lab.settings import CLIENTS, rounds

pytestmark = [pytest.mark.release, pytest.mark.alone, pytest.mark.warns, pytest.mark.tools("bazel", "cmake", "ninja", "network")]

PARTS = ("a", "b", "c")
MAIN_C = '#include <stdio.h>\nint a(void), b(void), c(void);\nint main(void) { return printf("%d %d %d\\n", a(), b(), c()) < 0; }\n'


@dataclass
class Tool:
    """A program of three parts, each of which returns a digit, and a script that builds and runs it."""

    files: dict[str, str]
    part_path: str
    part_text: str
    script: str

    def part(self, name: str, value: str) -> dict[str, str]:
        return {self.part_path.format(name): self.part_text.format(name, value)}


C_PART = ("{}.c", "int {}(void) {{ return {}; }}\n")
TOOLS = {
    "bazel": Tool(
        {
            "MODULE.bazel": 'bazel_dep(name = "rules_cc")\n',
            "BUILD": 'load("@rules_cc//cc:defs.bzl", "cc_binary")\ncc_binary(name = "app", srcs = glob(["*.c"]))\n',
            "main.c": MAIN_C,
        },
        *C_PART,
        "bazel build //:app && bazel-bin/app",
    ),
    "cargo": Tool(
        {
            "Cargo.toml": '[package]\nname = "app"\nedition = "2021"\n[workspace]\n',
            "src/main.rs": 'mod a; mod b; mod c;\nfn main() { println!("{} {} {}", a::a(), b::b(), c::c()); }\n',
        },
        "src/{}.rs",
        "pub fn {}() -> u8 {{ {} }}\n",
        "cargo run --offline --quiet",
    ),
    "cmake": Tool(
        {
            "CMakeLists.txt": "cmake_minimum_required(VERSION 3.20)\nproject(app C)\n"
            "file(GLOB all CONFIGURE_DEPENDS *.c)\nadd_executable(app ${all})\n",
            "main.c": MAIN_C,
        },
        *C_PART,
        "cmake -G Ninja -B out >&2 && ninja -C out >&2 && out/app",
    ),
}
STEPS = ("edit", "commit", "branch", "switch", "revert", "break", "delete", "rapid", "interrupt", "restart")


def show_tool(name: str, tools: Path) -> str:
    """Returns the PATH with which the tool works, here and in a runner."""
    if name == "bazel":
        show_bazel(tools)
        folders = [tools]
    elif name == "cargo":
        folders = [show(Path(subprocess.check_output(["rustc", "--print", "sysroot"], text=True).strip()), tools / "rust")]
    else:
        folders = [show(CLIENTS / it, tools / it) for it in ("cmake", "ninja")]
    return ":".join([*(f"{folder}/bin" for folder in folders), "/usr/bin", "/bin"])


@pytest.mark.parametrize("name", TOOLS)
async def test_a_runner_gives_what_a_fresh_checkout_gives(cluster: Cluster, work: Path, gates: Path, seed: int, name: str) -> None:
    tool, path = TOOLS[name], show_tool(name, gates)
    node = await cluster.add_node(2, f"--sandbox_folder={gates}")
    files = tool.files | {".gitignore": "/bazel-*\n/target\n/Cargo.lock\n/out\n"}
    checkout = Checkout(work / "checkout", node.url, files | {key: text for part in PARTS for key, text in tool.part(part, "0").items()})
    branches = ["main"]
    verdicts = set()

    def edit(value: str = "") -> None:
        """All versions of a file have the same length."""
        checkout.write(tool.part(random.choice(PARTS), value or random.choice("123456789")))

    async def fresh() -> tuple[int, str]:
        folder, home = work / "fresh", work / "home"
        shutil.rmtree(folder, ignore_errors=True)
        shutil.copytree(checkout.folder, folder, ignore=shutil.ignore_patterns(".git"))
        home.mkdir(exist_ok=True)
        # Bazel keeps its state outside the checkout. `clean` drops its outputs and all that its server has analysed.
        script = f"bazel clean; {tool.script}" if name == "bazel" else tool.script
        ended = await run("sh", "-c", script, code=None, cwd=folder, env={"PATH": path, "HOME": str(home), "USER": "ann"})
        return ended.code, ended.stdout

    async def compare(step: str, is_cold: bool) -> None:
        remote = await checkout.shell(tool.script, f"--env=PATH={path}", code=None)
        assert (remote.code, remote.stdout) == await fresh(), f"after {step}:\n{remote.stderr}"
        assert (COLD_START in remote.stderr) == is_cold, f"after {step}:\n{remote.stderr}"
        verdicts.add(remote.code == 0)

    await compare("the first commit", is_cold=True)
    assert verdicts == {True}, (await checkout.shell(tool.script, f"--env=PATH={path}", code=None)).stderr
    steps = [STEPS[number % len(STEPS)] for number in range(rounds(30))]
    random.shuffle(steps)
    for step in steps:
        if step in ("branch", "switch", "revert"):
            checkout.git("checkout", "--quiet", ".")
        match step:
            case "edit":
                edit()
            case "commit":
                for part in PARTS:
                    checkout.write(tool.part(part, random.choice("123456789")))
                checkout.commit()
            case "branch":
                branches.append(f"topic-{len(branches)}")
                checkout.git("switch", "--quiet", "-c", branches[-1])
                edit()
                checkout.commit()
            case "switch":
                checkout.git("switch", "--quiet", random.choice(branches))
            case "break":
                edit("?")
            case "delete":
                (checkout.folder / tool.part_path.format(random.choice(PARTS))).unlink(missing_ok=True)
            case "rapid":
                # The second version also has the time of the first.
                [(file, text)] = tool.part("a", "1").items()
                checkout.write({file: text})
                written = (checkout.folder / file).stat()
                await checkout.shell(tool.script, f"--env=PATH={path}", code=None)
                checkout.write(tool.part("a", "2"))
                os.utime(checkout.folder / file, ns=(written.st_atime_ns, written.st_mtime_ns))
            case "interrupt":
                edit()
                script = f"echo begun; sh -c {shlex.quote(tool.script)}; sleep 1000"
                with checkout.started(f"--env=PATH={path}", "sh", "-c", script) as call:
                    await call.line()
                    # The moment of the interruption is a random fault.
                    await asyncio.sleep(random.random() / 3)
                    call.process.send_signal(signal.SIGINT)
                    assert (await call.end()).code == 130
                edit()
            case "restart":
                await node.stop()
                await node.start()
        await compare(step, is_cold=step == "restart")
    assert verdicts == {True, False}
