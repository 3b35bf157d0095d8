"""docs/start/compose.md, in a copy of the checkout. The tests share one cluster, and each leaves it whole."""

import json
import re
import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest

from lab import manual, tasks
from lab.loopback import CHECKOUT

from .shell import WORK, run

COPY = WORK / "checkout"
EXAMPLE = COPY / "examples/primes"
URL = "http://127.0.0.1:1234"
NODES = ("node-1", "node-2", "node-3")
TIMEOUT_S = 180
wait_for = partial(tasks.wait_for, timeout_s=TIMEOUT_S, poll_s=0.5)


@pytest.fixture(scope="module", autouse=True)
def cluster() -> Iterator[None]:
    COPY.mkdir()
    run(f'git ls-files -z --cached --others --exclude-standard | tar -c --null --ignore-failed-read -T - | tar -xC "{COPY}"', CHECKOUT)
    shutil.copy(Path(__file__).with_name("override.yaml"), COPY / "compose.override.yaml")
    run('install -D --strip "$BBB_BINARY" compiled/out/bin/buildbuildbuild', WORK)
    try:
        assert "3 members" in follow("start-it", COPY)
        yield
    finally:
        run("docker compose logs", COPY)
    follow("remove-it", EXAMPLE)
    assert run("docker ps --all --quiet && docker volume ls --quiet && docker images --quiet 'buildbuildbuild-*'", COPY) == ""


@pytest.fixture(scope="module")
def first_build() -> str:
    return follow("build-the-example", COPY)


def test_the_example_builds_in_the_sandbox(first_build: str) -> None:
    assert "2 tests pass" in first_build
    assert processes(first_build).keys() == {"remote"}
    for node in NODES:
        assert "actions run in namespaces with a system call filter" in run(f"docker compose logs {node}", COPY)


def test_the_web_ui_shows_the_build(first_build: str) -> None:
    wait_for("the web UI shows the build", lambda: is_shown(first_build))


def test_the_only_published_port_is_on_loopback() -> None:
    assert re.findall(r"(\S+)->", run("docker ps --format={{.Ports}}", COPY)) == ["127.0.0.1:1234"]


def test_a_foreign_host_name_is_refused() -> None:
    urlopen(Request(URL, headers={"Host": "localhost:1234"}), timeout=TIMEOUT_S).close()
    with pytest.raises(HTTPError, match="403"):
        urlopen(Request(URL, headers={"Host": "rebound.example:1234"}), timeout=TIMEOUT_S)


def test_the_image_has_the_settings_of_a_release() -> None:
    released = json.loads((CHECKOUT / "packaging/image/config.json").read_text())["config"]
    built = json.loads(run("docker image inspect buildbuildbuild-node-1", COPY))[0]["Config"]
    for key in ("Entrypoint", "Env", "ExposedPorts", "Volumes"):
        assert built[key] == released[key]
    assert built["User"] == run('. scripts/lib.sh && . packaging/lib.sh && printf "$image_user:$image_user"', CHECKOUT)


def test_the_example_builds_while_a_node_is_stopped(first_build: str) -> None:
    output = follow("stop-a-node", EXAMPLE)
    assert re.search(r"node-1-1 +Stopped.*2 tests pass.*node-1-1 +Started", output, re.DOTALL)
    assert processes(output) == processes(first_build)
    wait_for("all workers are back", is_whole)


def test_a_build_survives_a_killed_node() -> None:
    package = EXAMPLE / "slow"
    package.mkdir()
    (package / "BUILD").write_text('[genrule(name=n, outs=[n + ".txt"], cmd="sleep 15; touch $@") for n in "abcdef".elems()]')
    try:
        with ThreadPoolExecutor() as pool:
            build = pool.submit(run, "bazel build --config=remote --jobs=6 //slow:all", EXAMPLE)
            wait_for("node-2 runs an action", lambda: "sleep 15" in run("docker compose top node-2", COPY))
            run("docker compose kill node-2", COPY)
            assert sum(processes(build.result()).values()) == 6
    finally:
        shutil.rmtree(package)
        run("docker compose up --wait", COPY)
    wait_for("all workers are back", is_whole)


def test_the_cluster_starts_after_all_nodes_were_down() -> None:
    run(f"docker compose stop {' '.join(NODES)}", COPY)
    # Docker keeps the last five checks, and three failures make a container unhealthy.
    checks = partial(run, "docker inspect --format='{{range .State.Health.Log}}{{println .Start}}{{end}}' buildbuildbuild-balancer-1", COPY)
    earlier = set(checks().splitlines())
    wait_for("the balancer has been checked three times", lambda: len(set(checks().splitlines()) - earlier) >= 3)
    run("docker compose up --wait", COPY)
    assert "2 tests pass" in run("bazel clean && bazel test --config=remote //...", EXAMPLE)


def test_the_cache_and_the_history_survive_a_restart(first_build: str) -> None:
    assert processes(follow("restart-the-cluster", EXAMPLE)).keys() == {"remote cache hit"}
    wait_for("the web UI shows the build", lambda: is_shown(first_build))


@pytest.mark.usefixtures("first_build")
def test_the_bucket_alone_has_the_cache() -> None:
    run("docker compose down && docker volume rm buildbuildbuild_node-{1,2,3} && docker compose up --wait", COPY)
    assert processes(run("bazel clean && bazel test --config=remote //...", EXAMPLE)).keys() == {"remote cache hit"}


def test_the_example_builds_with_the_gcc_of_an_image(monkeypatch: pytest.MonkeyPatch) -> None:
    # A toolchain needs the real rules_cc, which the tests have for this version.
    monkeypatch.setenv("bazel_version", "7")
    example = shutil.copytree(EXAMPLE, EXAMPLE.with_name("primes-in-image"))
    with (example / ".bazelrc").open("a") as bazelrc:
        print(f"common '--override_module=rules_shell={CHECKOUT}/tests/bazel/modules/rules_shell'", file=bazelrc)
    with (example / "primes.c").open("a") as source:
        print('_Static_assert(__GNUC__ == 14, "the GCC of the image");', file=source)
    output = follow("use-the-compiler-of-an-image", example)
    assert "2 tests pass" in output
    assert processes(output).keys() == {"remote"}


def test_a_new_trial_works_on_a_host_that_refuses_the_sandbox(monkeypatch: pytest.MonkeyPatch) -> None:
    """This one is the last, because it empties the cache."""
    run("docker compose down --volumes", COPY)
    for name in ("refusing-host.yaml", "refusing-host.json"):
        shutil.copy(Path(__file__).with_name(name), COPY)
    monkeypatch.setenv("COMPOSE_FILE", "compose.yaml:compose.override.yaml:refusing-host.yaml")
    monkeypatch.delenv("BBB_SANDBOX", raising=False)
    log = run("! docker compose up --wait && docker compose logs", COPY)
    assert "The node runs under a seccomp filter" in log and "--sandbox=none" in log
    monkeypatch.setenv("BBB_SANDBOX", "none")
    assert "3 members" in follow("start-it", COPY)
    run("bazel clean", EXAMPLE)
    output = follow("build-the-example", COPY)
    assert "2 tests pass" in output
    assert processes(output).keys() == {"remote"}

    monkeypatch.delenv("COMPOSE_FILE")
    monkeypatch.delenv("BBB_SANDBOX")
    run("docker compose up --wait", COPY)
    wait_for("all workers are back", is_whole)
    assert "actions run in namespaces" in run("docker compose logs node-1", COPY)


def follow(anchor: str, folder: Path) -> str:
    return run(manual.printed(f"docs/start/compose.md#{anchor}"), folder)


def processes(output: str) -> dict[str, int]:
    """Bazel's count of actions by where they ran, without its internal ones."""
    (summary,) = re.findall(r"^INFO: \d+ processes: (.*)\.$", output, re.MULTILINE)
    return {kind: int(count) for count, kind in re.findall(r"(\d+) ([^,]+)", summary) if kind != "internal"}


def is_shown(output: str) -> bool:
    """The link that Bazel has printed leads to a build that the web UI knows from its events."""
    build = re.findall(rf"{URL}/i/([0-9a-f-]+)", output)[0]
    return build in get("/i.json?command=test") and "//:primes_test" in get(f"/i/{build}")


def is_whole() -> bool:
    return "workers with 6 slots" in run("docker compose exec node-1 buildbuildbuild status || true", COPY)


def get(path: str) -> str:
    with urlopen(URL + path, timeout=TIMEOUT_S) as response:
        return str(response.read(), "utf-8")
