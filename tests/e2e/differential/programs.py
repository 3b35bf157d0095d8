"""A small program for each build tool that is tried through `run`."""

from dataclasses import dataclass
from pathlib import Path

from lab.recipes import show_toolchain
from lab.runners import show
from lab.settings import CLIENTS

PARTS = ("a", "b", "c")
MAIN_C = '#include <stdio.h>\nint a(void), b(void), c(void);\nint main(void) { return printf("%d %d %d\\n", a(), b(), c()) < 0; }\n'


@dataclass
class Tool:
    """A program of three parts, each of which returns a digit, and the two steps that build and run it."""

    files: dict[str, str]
    part_path: str
    part_text: str
    build: str
    test: str

    @property
    def script(self) -> str:
        return f"{self.build} && {self.test}"

    def first_files(self) -> dict[str, str]:
        ignored = {".gitignore": "/bazel-*\n/MODULE.bazel.lock\n/target\n/Cargo.lock\n/out\n__pycache__\n"}
        return self.files | ignored | {path: text for name in PARTS for path, text in self.part(name, "0").items()}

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
        "bazel build //:app",
        "bazel-bin/app",
    ),
    "cargo": Tool(
        {
            "Cargo.toml": '[package]\nname = "app"\nedition = "2021"\n[workspace]\n',
            "src/main.rs": 'mod a; mod b; mod c;\nfn main() { println!("{} {} {}", a::a(), b::b(), c::c()); }\n',
        },
        "src/{}.rs",
        "pub fn {}() -> u8 {{ {} }}\n",
        "cargo build --offline --quiet",
        "target/debug/app && cargo package --offline --list",
    ),
    "cmake": Tool(
        {
            "CMakeLists.txt": "cmake_minimum_required(VERSION 3.20)\nproject(app C)\n"
            "file(GLOB all CONFIGURE_DEPENDS *.c)\nadd_executable(app ${all})\n",
            "main.c": MAIN_C,
        },
        *C_PART,
        "cmake -G Ninja -B out >&2 && ninja -C out >&2",
        "out/app",
    ),
    "go": Tool(
        {
            "go.mod": "module example.com/app\ngo 1.21\n",
            "main.go": 'package main\nimport "fmt"\nfunc main() { fmt.Println(a(), b(), c()) }\n',
        },
        "{}.go",
        "package main\nfunc {}() int {{ return {} }}\n",
        "GOPROXY=off GOTOOLCHAIN=local go build -o out/app",
        "out/app && go version -m out/app | grep vcs",
    ),
    "python": Tool(
        {
            "main.py": "import a.part, b.part, c.part\nprint(a.part.VALUE, b.part.VALUE, c.part.VALUE)\n",
            # The hook rewrites a 7, so a commit with one is stale.
            ".pre-commit-config.yaml": "repos:\n- repo: local\n  hooks:\n"
            "  - {id: format, name: format, entry: sed -i s/7/8/, language: system, files: part.py}\n",
        },
        "{}/part.py",
        "VALUE = {1}\n",
        "python3 -m compileall -q . >&2 && pre-commit run --all-files >&2",
        "python3 main.py",
    ),
}


def show_tool(name: str, tools: Path) -> str:
    """Returns the PATH with which the tool works, here and in a runner."""
    if name != "python":
        return show_toolchain(name, tools).variables["PATH"]
    [packages] = (CLIENTS / "pre-commit/lib").glob("*/site-packages")
    (tools / "bin").mkdir()
    program = tools / "bin/pre-commit"
    program.write_text(f'#!/bin/sh\nPYTHONPATH={show(packages, tools / "packages")} exec python3 -m pre_commit "$@"\n')
    program.chmod(0o755)
    return f"{tools}/bin:/usr/bin:/bin"
