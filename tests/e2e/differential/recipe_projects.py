"""A small project for each recipe of the manual, and commits that break it in ways that a kept folder can hide."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from .programs import C_PART, MAIN_C, PARTS

# A file without a text is deleted.
Change = Mapping[str, str | None]
IGNORED = "/bazel-*\n/MODULE.bazel.lock\ntarget\n/build\n/dist\nnode_modules\n.venv\n__pycache__\n"


@dataclass(frozen=True)
class Project:
    """A program of three parts, each of which returns a digit. The script `show` prints those after the recipe has run."""

    files: dict[str, str]
    part_path: str
    part_text: str
    show: str
    own_faults: dict[str, Change]
    # Writes the lock file.
    lock: str = ""
    # What a walk keeps if the recipe keeps nothing.
    other_keep: str = ""
    variables: dict[str, str] = field(default_factory=dict)

    def part(self, name: str, value: str) -> dict[str, str]:
        return {self.part_path.format(name): self.part_text.format(name, value)}

    def first_files(self) -> dict[str, str]:
        return self.files | {".gitignore": IGNORED} | {path: text for name in PARTS for path, text in self.part(name, "0").items()}

    def faults(self) -> dict[str, Change]:
        return self.own_faults | {"a broken source": self.part("a", "?"), "a deleted source": {self.part_path.format("b"): None}}


BUILD = """load("@rules_cc//cc:defs.bzl", "cc_binary", "cc_test")
cc_binary(name = "app", srcs = glob(["*.c"]))
cc_test(name = "check", srcs = ["test/check.c"], data = ["test/data"])
"""
BAZEL = Project(
    {
        "MODULE.bazel": 'bazel_dep(name = "rules_cc")\n',
        "BUILD": BUILD,
        "main.c": MAIN_C,
        "test/check.c": '#include <stdio.h>\nint main(void) { return fgetc(fopen("test/data", "r")) != \'1\'; }\n',
        "test/data": "1",
    },
    *C_PART,
    "bazel-bin/app",
    {"a renamed program": {"BUILD": BUILD.replace('"app"', '"tool"')}, "other data of a test": {"test/data": "2"}},
    other_keep="--keep=~/.cache/other",
)

MANIFEST = """[package]
name = "app"
edition = "2024"
[[bin]]
name = "app"
path = "src/main.rs"
[dependencies]
reader.path = "reader"
[workspace]
"""
BUILD_SCRIPT = """fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    std::fs::write(std::env::var("OUT_DIR").unwrap() + "/old.rs", "const ONE: u8 = 1;").unwrap();
}
"""
CARGO_TEST = """#[test]
fn finds_no_earlier_folder() {
    std::fs::create_dir(concat!(env!("CARGO_TARGET_TMPDIR"), "/database")).unwrap();
    std::fs::create_dir_all("target/wheels").unwrap();
    std::fs::write("target/wheels/app-1.whl", "").unwrap();
}
"""
CARGO = Project(
    {
        "Cargo.toml": MANIFEST,
        "build.rs": BUILD_SCRIPT,
        "data.txt": "1",
        "examples/demo.rs": "fn main() {}\n",
        "reader/Cargo.toml": '[package]\nname = "reader"\nedition = "2024"\n[lib]\nproc-macro = true\ntest = false\ndoctest = false\n',
        "reader/src/lib.rs": "use proc_macro::TokenStream;\n#[proc_macro]\n"
        'pub fn data(_: TokenStream) -> TokenStream { std::fs::read_to_string("data.txt").unwrap().parse().unwrap() }\n',
        "src/main.rs": 'mod a; mod b; mod c;\ninclude!(concat!(env!("OUT_DIR"), "/old.rs"));\n'
        'fn main() { assert_eq!(ONE, reader::data!()); println!("{} {} {}", a::a(), b::b(), c::c()); }\n',
        "tests/folders.rs": CARGO_TEST,
    },
    "src/{}.rs",
    "pub fn {}() -> u8 {{ {} }}\n",
    "target/debug/app; target/debug/examples/demo; ls target/wheels/app-1.whl",
    {
        "a renamed program": {"Cargo.toml": MANIFEST.replace('[[bin]]\nname = "app"', '[[bin]]\nname = "tool"')},
        "a renamed generated file": {"build.rs": BUILD_SCRIPT.replace("old.rs", "new.rs")},
        "other data of a macro": {"data.txt": "2"},
        "a renamed example": {"examples/demo.rs": None, "examples/tour.rs": "fn main() {}\n"},
        "a wheel that is no longer made": {"tests/folders.rs": CARGO_TEST.replace("app-1", "app-2")},
        "an outdated lock file": {"Cargo.toml": MANIFEST.replace("[package]\n", '[package]\nversion = "2.0.0"\n')},
    },
    lock="cargo generate-lockfile",
)

GO_TEST = """package e2e
import ("os/exec"; "testing")
func TestPrograms(t *testing.T) {
    for _, words := range [][]string{{"go", "run", "app/cmd/tool"}, {"go", "run", "app/cmd/native"}, {"sh", "check.sh"}} {
        if output, err := exec.Command(words[0], words[1:]...).CombinedOutput(); err != nil { t.Fatal(words, string(output)) }
    }
}
"""
GO = Project(
    {
        "go.mod": "module app\ngo 1.26\n",
        "main.go": 'package main\nimport "fmt"\nfunc main() { fmt.Println(a(), b(), c()) }\n',
        "cmd/tool/main.go": "package main\nfunc main() {}\n",
        "cmd/native/main.go": 'package main\n// #include "../../include/code.h"\nimport "C"\n'
        'import "os"\nfunc main() { os.Exit(C.CODE) }\n',
        "include/code.h": "#define CODE 0\n",
        "e2e/check.sh": "true\n",
        "e2e/programs_test.go": GO_TEST,
    },
    "{}.go",
    "package main\nfunc {}() int {{ return {} }}\n",
    "go run .",
    {
        "a broken C header outside the package": {"include/code.h": "#error broken\n"},
        "a broken program that a test starts": {"cmd/tool/main.go": 'package main\nfunc main() { panic("broken") }\n'},
        "a broken script that a test starts": {"e2e/check.sh": "false\n"},
    },
    # A new machine compiles the standard library, which these flags make faster.
    variables={"GOFLAGS": "-vet=off -gcflags=all=-N"},
)


def _coordinates(name: str) -> str:
    return f"<groupId>team</groupId><artifactId>{name}</artifactId><version>1-SNAPSHOT</version>"


def _pom(name: str, rest: str) -> str:
    return f"<project><modelVersion>4.0.0</modelVersion>{_coordinates(name)}{rest}</project>\n"


def _modules(*names: str) -> str:
    return _pom("all", f"<packaging>pom</packaging><modules>{''.join(f'<module>{name}</module>' for name in names)}</modules>")


# The versions are those of Debian's packages.
PLUGINS = "".join(
    f"<plugin><artifactId>maven-{name}-plugin</artifactId><version>{version}</version></plugin>"
    for name, version in {"compiler": "3.13.0", "jar": "3.3.0", "resources": "3.3.1", "surefire": "2.22.3"}.items()
)
RELEASE = "<properties><maven.compiler.release>25</maven.compiler.release></properties>"
PARENT = f"<parent>{_coordinates('base')}<relativePath>../base</relativePath></parent>"
MAVEN = Project(
    {
        "pom.xml": _modules("base", "lib", "app"),
        "base/pom.xml": _pom("base", f"<packaging>pom</packaging>{RELEASE}<build><plugins>{PLUGINS}</plugins></build>"),
        "lib/pom.xml": _pom("lib", PARENT),
        "app/pom.xml": _pom("app", f"{PARENT}<dependencies><dependency>{_coordinates('lib')}</dependency></dependencies>"),
        "app/src/main/java/App.java": 'class App { void main() { IO.println(a.value() + " " + b.value() + " " + c.value()); } }\n',
    },
    "lib/src/main/java/{}.java",
    "class {} {{ static int value() {{ return {}; }} }}\n",
    "java -cp app/target/app-1-SNAPSHOT.jar:lib/target/lib-1-SNAPSHOT.jar App",
    {
        "a removed module": {"pom.xml": _modules("base", "app"), "lib/pom.xml": None},
        "a removed parent": {"pom.xml": _modules("lib", "app"), "base/pom.xml": None},
        "a renamed module": {"lib/pom.xml": _pom("core", PARENT)},
    },
)

PACKAGE = """{"name": "app", "type": "module", "dependencies": {"shared": "file:shared"},
"scripts": {"postinstall": "touch node_modules/generated.js", "pretest": "mkdir -p dist; cp src/* dist", "test": "node dist/main.js"}}
"""
NPM = Project(
    {
        "package.json": PACKAGE,
        # npm packs the local package, and stores it among its downloads.
        ".npmrc": "install-links=true\n",
        "shared/package.json": '{"name": "shared", "version": "1.0.0"}\n',
        "shared/index.js": "exports.answer = 42;\n",
        "src/main.js": 'import a from "./a.js"; import b from "./b.js"; import c from "./c.js";\n'
        'import { answer } from "shared"; import "../node_modules/generated.js";\nconsole.log(a, b, c); process.exit(answer - 42);\n',
    },
    "src/{}.js",
    "export default {1};\n",
    "node dist/main.js",
    {
        "a broken local package": {"shared/index.js": "exports.answer = 41;\n"},
        "a removed dependency": {"package.json": PACKAGE.replace('"shared": "file:shared"', "")},
        "a removed generator": {"package.json": PACKAGE.replace("postinstall", "unused")},
    },
    lock="npm install --package-lock-only --ignore-scripts",
    other_keep="--keep=node_modules",
)

PYPROJECT = """[project]
name = "app"
version = "1"
requires-python = ">=3.11"
dependencies = ["shared", "pytest", "ruff"]
[tool.uv]
sources.shared.path = "lib"
environments = ["sys_platform == 'linux'"]
[tool.ruff]
lint.select = ["I"]
"""
# The first test stands for a step that patches an installed package.
PYTHON_TEST = """import pathlib

import iniconfig
import shared


def test_patches():
    source = pathlib.Path(iniconfig.__file__)
    assert "# patched" not in source.read_text()
    source.write_text(source.read_text() + "# patched")


def test_answer():
    assert shared.ANSWER == 42
"""
PYTHON = Project(
    {
        "pyproject.toml": PYPROJECT,
        "lib/pyproject.toml": '[project]\nname = "shared"\nversion = "1"\n'
        '[build-system]\nrequires = ["uv_build"]\nbuild-backend = "uv_build"\n',
        "lib/src/shared/__init__.py": "ANSWER = 42\n",
        "main.py": "import a\nimport b\nimport c\n\nprint(a.VALUE, b.VALUE, c.VALUE)\n",
        "test_app.py": PYTHON_TEST,
        "unused.py": "import requests\n\nimport neighbour\n",
        "neighbour/__init__.py": "",
    },
    "{}.py",
    "VALUE = {1}\n",
    ".venv/bin/python main.py",
    {
        "a broken local package": {"lib/src/shared/__init__.py": "ANSWER = 0\n"},
        "imports that are now in the wrong order": {"neighbour/__init__.py": None},
        "an outdated lock file": {"pyproject.toml": PYPROJECT.replace('"shared", ', "")},
    },
    lock="uv lock",
)

CMAKE_LISTS = """cmake_minimum_required(VERSION 4.0)
project(app C)
option(STRICT "Warnings are errors" OFF)
if(STRICT)
  add_compile_options(-Wall -Werror)
endif()
include_directories(first second)
file(WRITE ${CMAKE_BINARY_DIR}/old.h "")
file(GLOB sources *.c)
add_executable(app ${sources})
target_include_directories(app PRIVATE ${CMAKE_BINARY_DIR})
enable_testing()
add_test(NAME runs COMMAND ${CMAKE_BINARY_DIR}/app)
"""
CMAKE = Project(
    {
        "CMakeLists.txt": CMAKE_LISTS,
        "main.c": MAIN_C,
        "lax.c": "#include <old.h>\n#include <settings.h>\nvoid lax(void) { int unused; }\n",
        "first/other.h": "",
        "second/settings.h": "",
    },
    *C_PART,
    "build/app",
    {
        "a new default of an option": {"CMakeLists.txt": CMAKE_LISTS.replace("OFF", "ON")},
        "another compiler": {"CMakeLists.txt": CMAKE_LISTS.replace("project(", "set(ENV{CC} false)\nproject(")},
        "a renamed generated file": {"CMakeLists.txt": CMAKE_LISTS.replace("old.h", "new.h")},
        "a renamed program": {"CMakeLists.txt": CMAKE_LISTS.replace("(app $", "(tool $").replace("(app PRIVATE", "(tool PRIVATE")},
        "a header that hides another": {"first/settings.h": "#error broken\n"},
    },
)

PROJECTS = {"bazel": BAZEL, "cargo": CARGO, "go": GO, "maven": MAVEN, "npm": NPM, "python": PYTHON, "cmake": CMAKE}
