"""A workspace has the same actions and verdicts with the config of `setup` as without it."""

# mypy: allow-untyped-decorators

import json
import os
import re
import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from lab.bazel import Bazel
from lab.settings import RUNS

WORK = RUNS / "toolchain"
MODULES = Path(os.environ["BBB_CLIENTS"]) / "rule-sets/modules"
REMOTE = "--config=remote"

# All that may differ in an action's arguments, variables and files.
DIFFERENCES: dict[str, tuple[str, str | Callable[[re.Match[str]], str]]] = {
    "the toolchain's files are in another repository": (r"[\w~+]*(local_config_cc|bbb_remote_cc)", "TOOLCHAIN"),
    "programs have a version, so that local actions take no other": (r"/usr/bin/[\w.+-]+", lambda it: os.path.realpath(it[0])),
    "newer Bazel names the output folder of tools after the platform": (r"/\w+-opt-exec/", "/EXEC/"),
}


def buildbuildbuild(bazel: Bazel, *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([os.environ["BBB_BINARY"], *arguments], cwd=bazel.workspace, capture_output=True, text=True)


def set_up(bazel: Bazel, *flags: str) -> str:
    result = buildbuildbuild(bazel, "setup", "bazel", f"--image={os.environ['BBB_IMAGE']}", "--write", *flags)
    assert result.returncode == 0, result.stderr
    return result.stdout + result.stderr


def new_workspace(name: str) -> Path:
    return Path(shutil.copytree(Path(__file__).with_name("project"), WORK / name))


@pytest.fixture(scope="module")
def bazel() -> Iterator[Bazel]:
    with closing(Bazel(7, new_workspace("project"))) as bazel:
        set_up(bazel)
        yield bazel


def actions(bazel: Bazel, *flags: str) -> list[str]:
    text = bazel.run("aquery", "--output=jsonproto", "--include_param_files", "--include_file_write_contents", *flags, "//good:all").stdout
    assert ("local_config_cc" in text) != (REMOTE in flags)
    graph = json.loads(text)
    fragments, artifacts, sets = ({it["id"]: it for it in graph[kind]} for kind in ("pathFragments", "artifacts", "depSetOfFiles"))

    def path(number: int | None) -> str:
        return f"{path(fragments[number].get('parentId'))}/{fragments[number]['label']}" if number else ""

    def files(direct: list[int], nested: list[int]) -> list[str]:
        below = (files(sets[it].get("directArtifactIds", []), sets[it].get("transitiveDepSetIds", [])) for it in nested)
        return sum(below, [path(artifacts[it]["pathFragmentId"]) for it in direct])

    described = []
    for action in graph["actions"]:
        parts = [action.get(key) for key in ("mnemonic", "arguments", "environmentVariables", "paramFiles", "fileContents")]
        line = json.dumps([*parts, files(action["outputIds"], action.get("inputDepSetIds", []))])
        for pattern, replacement in DIFFERENCES.values():
            line = re.sub(pattern, replacement, line)
        described.append(line)
    assert {"CppCompile", "CppLink", "CppArchive", "TestRunner"} <= {it["mnemonic"] for it in graph["actions"]}
    return sorted(described)


VARIANTS = ["-c fastbuild", "-c dbg", "-c opt", "--collect_code_coverage", "--config=checks", "--config=variables"]
BUILDS = [f"--config={compiler} {variant}" for compiler in ("gcc", "clang") for variant in VARIANTS]


@pytest.mark.parametrize("flags", ["", *BUILDS, "--config=clang --config=llvm --collect_code_coverage"])
def test_actions_equal_the_local_ones(bazel: Bazel, flags: str) -> None:
    assert actions(bazel, *flags.split(), REMOTE) == actions(bazel, *flags.split())


@pytest.mark.parametrize("place", ["--remote_executor=", REMOTE])
def test_checks_reject_only_bad_code(bazel: Bazel, place: str) -> None:
    flags = ["--config=clang", "--config=checks", place]
    assert (" remote" in bazel.run("test", *flags, "//good:all").stderr) == (place == REMOTE)
    errors = bazel.run("build", "--keep_going", *flags, "//bad:all", code=1).stderr
    expected = ["requires holding mutex", "unknown type name 'Unknown'", "Duplicate symbols", "does not depend on a module exporting"]
    assert [it for it in expected if it not in errors] == []


@pytest.mark.parametrize(
    ("flags", "missed_line"),
    [
        ("--config=gcc", r'"count": 0, "line_number": 3|"line_number": 3,[^}]*"count": 0'),
        ("--repo_env=CC=clang", "lcount:3,0"),
        ("--config=clang --config=llvm", "DA:3,0"),
    ],
    ids=["gcc", "clang", "llvm"],
)
def test_coverage_has_the_line_that_never_ran(bazel: Bazel, flags: str, missed_line: str) -> None:
    merger = ["--coverage_output_generator=//good:merger", "--combined_report=none"]
    bazel.run("coverage", *flags.split(), REMOTE, *merger, "--symlink_prefix=bazel-", "//good:test")
    assert re.search(missed_line, (bazel.workspace / "bazel-testlogs/good/test/coverage.dat").read_text())


def test_a_program_that_the_image_lacks_is_named(bazel: Bazel) -> None:
    assert "no program clang-3" in bazel.run("build", REMOTE, "--repo_env=CC=clang-3", "//good:sign", code=1).stderr
    assert "cannot use GCOV=gcov-3" in bazel.run("build", REMOTE, "--repo_env=GCOV=gcov-3", "//good:sign").stderr


def commands(bazel: Bazel, *flags: str, **exported: str) -> str:
    return str(bazel.run("aquery", *flags, REMOTE, "//good:sign", exported=exported).stdout)


@pytest.mark.parametrize(("variable", "program"), [("CC", "/conda/bin/cc"), ("CC", "g++"), ("AR", "/conda/bin/ar"), ("AR", "conda-ar")])
def test_the_advised_line_ignores_a_shells_programs(bazel: Bazel, variable: str, program: str) -> None:
    errors = bazel.run("build", REMOTE, "//good:sign", exported={variable: program}, code=1).stderr
    assert f"cannot use {variable}={program}" in errors and "environment of your shell" in errors
    advised = re.findall(r"^ +build:remote (\S+)$", errors, re.MULTILINE)[0]
    shell = {"CC": "/conda/bin/cc", "AR": "/conda/bin/ar", "GCOV": "/conda/bin/gcov", variable: program}
    assert commands(bazel, advised, **shell) == commands(bazel)
    assert "/bin/clang" in commands(bazel, "--config=clang", advised, **shell)


def test_only_include_folders_of_the_image_count(bazel: Bazel) -> None:
    assert commands(bazel, CPLUS_INCLUDE_PATH=f"{WORK}:good:") == commands(bazel)
    assert re.findall(r"-I(/\S*)", commands(bazel, CPLUS_INCLUDE_PATH=f"{WORK}:/old")) == ["/old"]


def test_a_compiler_for_another_architecture_is_refused(bazel: Bazel) -> None:
    result = buildbuildbuild(bazel, "setup", "bazel", f"--image={os.environ['BBB_IMAGE']}", "--compiler=/cross-cc")
    assert result.returncode == 1 and "/cross-cc compiles for another architecture" in result.stderr


def test_an_old_compiler_keeps_its_own_standard(bazel: Bazel) -> None:
    assert "/old/gcc -" in bazel.run("test", REMOTE, "--repo_env=CC=/old/gcc", "--subcommands", "//good:test").stderr


def test_the_clients_compiler_is_examined_only_on_request(bazel: Bazel) -> None:
    assert "cc-compiler" in bazel.run("query", "@bbb_remote_cc//:all").stdout
    alone = ["build", REMOTE, "--remote_executor=", "//good:sign"]
    assert "BBB_DETECT_CC_IN=client" in bazel.run(*alone, code=1).stderr
    bazel.run(*alone, "--repo_env=BBB_DETECT_CC_IN=client")


def test_the_clients_compiler_needs_no_cluster(bazel: Bazel) -> None:
    down = ["--remote_executor=grpc://127.0.0.1:1", "--remote_cache=", "--bes_backend=", "--remote_retries=0", "--remote_local_fallback"]
    # The variable makes Bazel examine the compiler again.
    flags = ["--repo_env=BBB_DETECT_CC_IN=client", "--repo_env=BAZEL_CXXOPTS=-DDOWN", "--subcommands"]
    assert "-DDOWN" in bazel.run("build", REMOTE, *down, *flags, "//good:sign").stderr


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ("mv unix_cc_configure.bzl moved.bzl && sed -i s/unix_cc_configure.bzl/moved.bzl/ *.bzl", "has moved or changed"),
        ("sed -i s/configure_unix_toolchain/renamed/ *.bzl", "has moved or changed"),
        ("sed -i '/^def configure_unix_toolchain(/ s/)/, more)/' unix_cc_configure.bzl", "has moved or changed"),
        ("sed -i s/repository_ctx.symlink/repository_ctx.extract/ unix_cc_configure.bzl", "calls repository_ctx.extract"),
        (r"""sed -i 's/"-v"\])/"-v"], working_directory = ".")/' unix_cc_configure.bzl""", "with working_directory"),
    ],
    ids=["file", "name", "parameters", "method", "argument"],
)
def test_a_rules_cc_that_does_not_fit_gets_advice(bazel: Bazel, change: str, reason: str, tmp_path: Path) -> None:
    rules = shutil.copytree(MODULES / "rules_cc", tmp_path / "rules_cc")
    subprocess.run(change, shell=True, cwd=rules / "cc/private/toolchain", check=True)
    override = f"--override_module=rules_cc={rules}"
    errors = bazel.run("build", REMOTE, override, "//good:sign", code=1).stderr
    assert f"{reason}. Update buildbuildbuild" in errors
    assert "cc-compiler" in bazel.run("query", override, "@bbb_remote_cc//:all").stdout


def test_a_developers_own_lines_win_and_suit_every_command() -> None:
    folder = new_workspace("personal")
    with (folder / ".bazelrc").open("a") as bazelrc:
        bazelrc.write("try-import %workspace%/user.bazelrc\n")
    with closing(Bazel(7, folder)) as bazel:
        set_up(bazel, "--compiler=none")
        (folder / "user.bazelrc").write_text(f"common {REMOTE}\nbuild:remote --bes_results_url=http://mine/\n")
        assert "results to: http://mine/" in bazel.run("build", "//good:merge.sh").stderr
        bazel.run("query", "//good:merge.sh")
        bazel.run("mod", "dump_repo_mapping", "")


def test_vendored_repositories_are_current_after_the_advised_command() -> None:
    folder = new_workspace("vendored")
    (folder / "dep.bzl").write_text("dep = repository_rule(lambda ctx: ctx.file('BUILD', 'filegroup(name = \"dep\")'))")
    (folder / "BUILD").touch()
    for name, line in [("MODULE.bazel", 'use_repo_rule("//:dep.bzl", "dep")(name = "dep")'), (".bazelrc", "common --vendor_dir=v")]:
        with (folder / name).open("a") as file:
            print(line, file=file)
    with closing(Bazel(7, folder)) as bazel:

        def is_current() -> bool:
            bazel.run("clean", "--expunge")
            return "out-of-date" not in bazel.run("query", "@dep").stderr

        bazel.run("vendor", "--repo=@dep")
        assert "run `bazel vendor` again" in set_up(bazel)
        assert not is_current()
        bazel.run("vendor", "--repo=@dep", "--repo=@bbb_remote_cc")
        assert is_current()
        assert list(folder.glob("v/*bbb_remote_cc*")) == []


def test_a_command_may_have_its_own_default_image(bazel: Bazel) -> None:
    bazel.run("build", REMOTE, "--remote_default_exec_properties=container-image=docker://127.0.0.1/ci", "--copt=-DCI", "//good:sign")


def test_named_configs_have_their_own_compilers(bazel: Bazel) -> None:
    assert "overrides your CC" in set_up(bazel, "--config_name=far-clang", "--compiler=clang")
    # Git can check files out like this.
    for file in (bazel.workspace / "far-clang").iterdir():
        file.write_text(file.read_text(), newline="\r\n")
    for config, compiler in [("far-clang", "/bin/clang"), ("remote", "/gcc-")]:
        assert compiler in bazel.run("test", f"--config={config}", "--subcommands", "//good:test").stderr
    assert "CC=gcc is ignored" in bazel.run("build", "--config=far-clang", "--config=gcc", "//good:sign").stderr
    node = ["--listen=127.0.0.1", "--bind_host=127.0.0.1", "--advertise_host=127.0.0.1", "--autojoin_udp=false"]
    report = buildbuildbuild(bazel, "doctor", *node, f"--cache_dir={WORK}/doctor", "--bazelrc=.bazelrc").stdout
    assert "Bazel with --config=remote uses" in report
    assert "setup bazel" not in report


def test_a_workspace_without_modules_has_equal_actions() -> None:
    folder = new_workspace("legacy")
    (folder / "WORKSPACE").touch()
    lines = ["common --noenable_bzlmod", "build --repo_env=CC=clang --coverage_report_generator=//good:merger"]
    for name in ("rules_cc", "rules_java", "rules_python", "rules_license", "bazel_skylib"):
        lines.append(f"common '--override_repository={name}={MODULES / name}'")
    with (folder / ".bazelrc").open("a") as bazelrc:
        print(*lines, sep="\n", file=bazelrc)
    with closing(Bazel(7, folder, has_modules=False)) as bazel:
        assert "Compiler: /usr/bin/clang" in set_up(bazel)
        assert actions(bazel, "--config=checks", REMOTE) == actions(bazel, "--config=checks")
        bazel.run("test", "--config=checks", REMOTE, "//good:all")
        test_the_clients_compiler_needs_no_cluster(bazel)
