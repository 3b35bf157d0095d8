"""Remote builds give what local ones give, in each way that the manual has."""

# mypy: allow-untyped-decorators

import os
import re
import shutil
from pathlib import Path

import pytest

from lab.manual import printed
from lab.reference.deployment import Deployment
from lab.tasks import wait_for

from .project import LOCAL, REMOTE, Project

PAGE = "docs/start/buck2.md"
CACHE = "-c build.execution_platforms=root//remote:cache"
# The prelude lets Buck2 upload the result of such a genrule.
UPLOADED = "labels = ['large_copy']"
TOOLCHAINS = """
load("@prelude//toolchains:python.bzl", "system_python_toolchain")
load("@prelude//toolchains:rust.bzl", "system_rust_toolchain")
system_python_toolchain(name = "python", visibility = ["PUBLIC"])
system_rust_toolchain(name = "rust", default_edition = "2021", visibility = ["PUBLIC"])
"""


def test_example(example: Project, node: None) -> None:
    assert "Pass 1." in example.run(printed("examples/README.md#with-buck2"))
    assert example.executors()["Re"] == 4


@pytest.mark.parametrize("settings", ["", "[build]\nexecution_platforms = shop//:own"], ids=["no_platform", "own_platform"])
def test_without_a_prelude(example: Project, node: None, settings: str) -> None:
    shutil.copytree(Path(__file__).parent / "bare", example.folder, dirs_exist_ok=True)
    (example.folder / ".buckconfig").write_text(f"[cells]\nshop = .\n{settings}\n")
    assert ("visibility" in example.run("buildbuildbuild setup buck2 --write")) == bool(settings)
    cache = CACHE.replace("root", "shop")
    for flags, executor in (("", "Re"), (cache, "Local"), (cache, "Cache")):
        example.run("buck2 clean")
        assert (example.text(f"{flags} :hello"), example.executors()) == ("hello\n", {executor: 1})


def test_manual(project: Project) -> None:
    project.run(printed(f"{PAGE}#buck2"))
    assert set(project.executors()) == {"Local", "Re"}
    assert project.environment["BBB_TOKEN"] not in project.run("cat .buckconfig remote/*")
    assert "Pass 1." in project.run("buck2 clean\n" + printed(f"{PAGE}#what-runs-where"))
    assert set(project.executors()) == {"Cache", "Re"}
    for executors in ({"Local"}, {"Local", "Cache"}):
        project.run("buck2 clean\n" + printed(f"{PAGE}#only-the-cache"))
        assert set(project.executors()) == executors


def test_languages(project: Project) -> None:
    shutil.copytree(Path(__file__).parent / "languages", project.folder / "languages")
    project.append("toolchains/BUCK", TOOLCHAINS)
    outputs = project.outputs(f"{LOCAL} //...")
    verdicts = {"primes_test": "Pass", "rust_test": "Pass", "python_test": "Pass", "stale_golden_test": "Fail"}
    assert project.verdicts(f"{LOCAL} //...") == verdicts
    for executor in ("Re", "Cache"):
        assert project.outputs(f"{REMOTE} //...") == outputs
        assert set(project.executors()) == {executor}
        assert project.verdicts(f"{REMOTE} //...") == verdicts
    project.append("primes.cc", "int planted = nothing;")
    assert re.search(r"primes.cc:.*error:.*nothing", project.run("buck2 build //...", fails=True))


def test_dep_files_and_deferred_outputs(project: Project) -> None:
    project.append("BUCK", "cxx_binary(name = 'tool', srcs = ['tool.cc'], headers = ['used.h', 'unused.h'])")
    project.append("tool.cc", '#include <stdio.h>\nint main() {\n#include "used.h"\n}')
    project.append("used.h", "")
    project.genrule("said", "$(exe :tool) >$OUT")
    for header, text, commands in (("unused.h", "", 3), ("unused.h", "", 0), ("used.h", "edit\n", 3)):
        project.append(header, 'puts("edit");')
        assert (project.text(f"{REMOTE} //:said"), project.executors()["Re"]) == (text, commands)
    assert not [path for path in project.folder.rglob("*.o") if path.is_file()]


@pytest.mark.parametrize("function", ["SHA256", "SHA1"])
def test_large_and_odd_files(project: Project, function: str) -> None:
    project.append(".buckconfig", f"[buck2]\ndigest_algorithms = {function}")
    for number in range(20_000 if function == "SHA256" else 20):
        project.append(f"many/{number % 100}/{number}", str(number))
    (project.folder / "large").write_bytes(os.urandom(20 << 20))
    project.genrule("many", "cp -rL many $OUT", "srcs = ['many']")
    project.genrule("large", "cat large large large large large >$OUT", "srcs = ['large']")
    project.genrule("folder", "mkdir -p $OUT/empty $OUT/a && cd $OUT && echo 1 >a/b && chmod +x a/b && ln -s a/b c && ln -s a d")
    project.genrule("link", "ln -rs $(location :table) $OUT")
    project.genrule("reader", "cat $(location :link) $(location :folder)/d/b >$OUT")
    targets = ":many :large :folder :link :reader"
    assert project.outputs(f"{REMOTE} {targets}") == project.outputs(f"{LOCAL} {targets}")


def test_blake3_is_named(project: Project) -> None:
    project.append(".buckconfig", "[buck2]\ndigest_algorithms = BLAKE3")
    assert "set buck2.digest_algorithms to SHA256" in project.run("buildbuildbuild setup buck2")
    assert "upload failed" in project.run("buck2 build :table", fails=True)


def test_a_local_result_is_not_the_images(project: Project) -> None:
    project.run(f"buildbuildbuild setup buck2 --write --image={os.environ['REGISTRY']}/small:1")
    project.genrule("where", "if [ -e /usr/bin/g++ ]; then echo client; else echo image; fi >$OUT", UPLOADED)
    for flags, executor in (("", "Local"), (CACHE, "Local"), (CACHE, "Cache"), (REMOTE, "Re")):
        place = "image" if flags == REMOTE else "client"
        project.run("buck2 clean")
        assert (project.text(f"{flags} :where").strip(), project.executors()) == (place, {executor: 1})


def test_only_trusted_uploads_are_shared(project: Project, site: Deployment) -> None:
    project.genrule("shared", "echo 1 >$OUT", UPLOADED)
    for name, executor in (("dev/1", "Local"), ("pr/1", "Local"), ("pr/1", "Cache"), ("ci/main", "Local"), ("pr/2", "Cache")):
        project.environment["BBB_TOKEN"] = site.new_token(name)
        project.run(f"buck2 clean && buck2 build {CACHE} :shared")
        assert project.executors() == {executor: 1}, name


def test_a_build_is_explained(project: Project, site: Deployment) -> None:
    for _ in range(2):
        project.append("primes.h", "// An edit.")
        (build,) = re.findall(r"Build ID: (\S+)", project.run("buck2 build //..."))
    wait_for("it is explained", lambda: "2 actions ran because primes.h changed" in site.attempt("why", build).stdout)
    pages = [site.get(site.fronts[0], f"/i/{build}{page}")[1] for page in ("", "/actions")]
    for text in [site.command("why", build), *pages]:
        assert "root//:primes_test" in re.sub("<.*?>", "", text) and "bazel" not in text.lower()
