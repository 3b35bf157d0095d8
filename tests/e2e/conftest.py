"""How pytest finds, selects and runs the suites. A suite is a folder with a script `suite`, or a package of tests."""

# mypy: allow-untyped-decorators

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path

import pytest
from harness import needs, passes, turns
from harness.isolation import Sandbox
from harness.scripts import Script
from xdist.scheduler import LoadScopeScheduling

from lab import complaints, manual
from lab.fixtures import *  # noqa: F403
from lab.settings import BINARY, CLIENTS, IS_LONG, RUNS, TRIAL, by_length

SUITES = Path(__file__).parent
PROBLEM = pytest.StashKey[needs.Problem | None]()
SANDBOX = pytest.StashKey[Sandbox]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--install", action="store_true", help="with --collect-only, install the tools of the selected tests")


def pytest_configure(config: pytest.Config) -> None:
    if not config.option.collectonly and not config.option.help:
        needs.build_programs()
    os.environ.update(BBB_BINARY=str(BINARY), BBB_TRIAL=str(TRIAL), BBB_CLIENTS=str(CLIENTS), BBB_PYTHON=sys.executable)
    # The suites test the sandbox too.
    os.environ.setdefault("BBB_SANDBOX", "namespaces")
    # Programs such as ip and nft are not on an ordinary user's PATH.
    os.environ["PATH"] += ":/usr/sbin:/sbin"
    if config.option.timeout is None:
        config.option.timeout = by_length(1200, 3600)


# Collecting and selecting


def pytest_collect_file(file_path: Path, parent: pytest.Collector) -> Script | None:
    return Script.from_parent(parent, path=file_path) if file_path.name == "suite" else None


@pytest.hookimpl(tryfirst=True)
def pytest_itemcollected(item: pytest.Item) -> None:
    """The marks in a package's __init__.py apply to all of its tests."""
    if not isinstance(item.parent, Script):
        for mark in marks_of(suite_of(item)):
            item.add_marker(mark)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    named = [(config.invocation_params.dir / argument.partition("::")[0]).resolve() for argument in config.args]

    def is_selected(item: pytest.Item) -> bool:
        if item.get_closest_marker("upgrade") and "BBB_OLD_BINARY" not in os.environ:
            return False
        is_named = any(path.is_relative_to(SUITES / suite_of(item)) for path in named)
        return IS_LONG or is_named or config.option.markexpr != "" or not item.get_closest_marker("release")

    finished = passes.finished([item for item in items if is_selected(item)], work_of)
    config.hook.pytest_deselected(items=[item for item in items if item in finished or not is_selected(item)])
    remaining = [item for item in items if is_selected(item) and item not in finished]
    # The punctual suites take longest, so they start first.
    items[:] = sorted(remaining, key=lambda item: (turns.runs_alone(item), not item.get_closest_marker("punctual")))


@pytest.hookimpl(tryfirst=True)
def pytest_collection_finish(session: pytest.Session) -> None:
    """Installs everything first, because a package that arrives later makes the tools of running workers differ."""
    if session.config.option.install or not session.config.option.collectonly:
        for item in session.items:
            item.stash[PROBLEM] = needs.meet(item)


class BySandbox(LoadScopeScheduling):  # type: ignore[misc]
    """One worker runs all tests of a suite with the mark `together`, in order. Any worker runs any other test."""

    def _split_scope(self, nodeid: str) -> str:
        suite = nodeid.partition("::")[0].split("/")[1]
        return suite if any(mark.name == "together" for mark in marks_of(suite)) else nodeid


def pytest_xdist_make_scheduler(config: pytest.Config, log: object) -> BySandbox:
    return BySandbox(config, log)


def marks_of(suite: str) -> list[pytest.MarkDecorator]:
    """Those in its __init__.py."""
    path = SUITES / suite / "__init__.py"
    return list(getattr(import_module(suite), "pytestmark", [])) if path.exists() else []


def suite_of(item: pytest.Item) -> str:
    return item.path.relative_to(SUITES).parts[0]


# Running


def work_of(item: pytest.Item) -> Path:
    is_shared = item.get_closest_marker("together") or isinstance(item.parent, Script)
    return Path(RUNS, suite_of(item), "" if is_shared else re.sub(r"\W+", "-", item.name.removeprefix("test_")).strip("-"))


def pytest_runtest_protocol(item: pytest.Item, nextitem: pytest.Item | None) -> bool:
    stash, work, is_script = item.session.stash, work_of(item), isinstance(item.parent, Script)
    next_in_sandbox = nextitem if nextitem and work_of(nextitem) == work else None

    def prepare() -> None:
        turns.prefer_session_of(item)
        # Actions and Bazel leave read-only folders.
        subprocess.run(["bash", "-c", '. "$0" && remove_trees "$1"', SUITES.parents[1] / "scripts/lib.sh", work], check=True)
        work.mkdir(parents=True)
        os.environ["BBB_WORK"] = str(work)
        # The workers of pytest have it from readline, and `ps` would cut its lines there.
        os.environ.pop("COLUMNS", None)
        # Clients behave differently under CI. A script needs the variable to know that it may skip nothing, and unsets it itself.
        if not is_script:
            for name in ("CI", "http_proxy", "https_proxy", "all_proxy", "HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY"):
                os.environ.pop(name, None)

    with turns.turn_of(item):
        item.ihook.pytest_runtest_logstart(nodeid=item.nodeid, location=item.location)
        if SANDBOX not in stash:
            # A script makes the namespaces that it wants.
            stash[SANDBOX] = Sandbox(item.session, prepare, has_namespaces=not is_script and not item.stash[PROBLEM])
        reports = stash[SANDBOX].run(item, next_in_sandbox)
        if not next_in_sandbox:
            stash[SANDBOX].close()
            del stash[SANDBOX]
    passes.record(item, reports)
    for report in reports:
        item.ihook.pytest_runtest_logreport(report=report)
    item.ihook.pytest_runtest_logfinish(nodeid=item.nodeid, location=item.location)
    return True


def pytest_runtest_setup(item: pytest.Item) -> None:
    if problem := item.stash[PROBLEM]:
        if problem.may_skip:
            pytest.skip(problem.reason)
        pytest.fail(problem.reason, pytrace=False)


@pytest.fixture(scope="session", autouse=True)
def surroundings(request: pytest.FixtureRequest, work: Path) -> Iterator[None]:
    """A session is what one child process runs: a test, or a suite with the mark `together`."""
    # Chromium, skopeo and others would write to the user's home.
    os.environ.update(XDG_CONFIG_HOME=str(work / "settings"), XDG_DATA_HOME=str(work / "user-data"))
    yield
    tests = [item for item in request.session.items if work_of(item) == work]
    expected = [name for item in tests for mark in item.iter_markers("warns") for name in mark.args]
    unexpected = complaints.unexpected(work.rglob("node.log"), expected)
    assert not unexpected, "\n".join(["a node has complained:", *{complaints.id_of(line): line for line in unexpected}.values()])
    option = request.config.option
    has_filter = option.keyword or option.markexpr or getattr(option, "lf", False)
    is_narrowed = has_filter or "BBB_PARTS" in os.environ or ".py" in str(request.config.args)
    # Tests beside a script run in other sessions, and may take the suite's blocks there.
    is_part = (SUITES / work.name / "suite").exists() and any((SUITES / work.name).glob("test_*.py"))
    if work.parent == RUNS and not is_narrowed and not is_part:
        assert manual.left_by(work.name) == [], "the suite has not run these blocks of the manual"


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Adds to the list of skips that scripts/test keeps."""
    with open(os.environ.get("BBB_SKIPS", os.devnull), "a") as skips:
        for report in terminalreporter.stats.get("skipped", []):
            print(report.longrepr[2].removeprefix("Skipped: "), report.nodeid, sep="\t", file=skips)
