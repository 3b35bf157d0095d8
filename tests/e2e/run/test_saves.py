"""New runners start from saves. Only the quick tests are in the main tier."""

import asyncio
import hashlib
import itertools
import json
import os
import re
import shutil
import time
from pathlib import Path

import pytest

from lab.actions import Action
from lab.cluster import Cluster
from lab.loopback import CHECKOUT
from lab.machine import add_programs
from lab.manual import printed
from lab.node import Node
from lab.processes import Finished, bind, run
from lab.registry import running_registry
from lab.runners import COLD_START, SHORT_HOLD, Checkout, example, show, show_bazel, until_no_runner_is_held, until_saved, until_spares
from lab.settings import BINARY, CLIENTS, TRIAL
from lab.tasks import wait_until

release = pytest.mark.release
# Every job inherits this folder.
STORE = "~/.npm/_cacache"
MARKS = f"mkdir -p {STORE}; touch {STORE}/marks; cat {STORE}/marks"
JOB_NUMBERS = itertools.count()


@pytest.fixture
def policy(policy: Path) -> Path:
    """Adds the tokens `bbb_pr` and `bbb_other`, each with a scope of its own, and `bbb_release`, a second one of CI."""
    tokens = "".join(f'"pr/{name}" = "{hashlib.sha256(f"bbb_{name}".encode()).hexdigest()}"\n' for name in ("pr", "other"))
    rule = '[[rule]]\ntoken = "pr/*"\nrights = ["execute", "upload", "run", "internet", "events"]\nscope = "{identity}"\n\n'
    tokens += f'"ci/release" = "{hashlib.sha256(b"bbb_release").hexdigest()}"\n'
    policy.write_text(policy.read_text().replace("[tokens]\n", f"[tokens]\n{tokens}").replace("[[rule]]\n", f"{rule}[[rule]]\n", 1))
    return policy


def job(origin: Checkout, token: str = "") -> Checkout:
    """A new CI job. It gets a new runner while the earlier jobs hold theirs."""
    name = f"job-{next(JOB_NUMBERS)}"
    clone = origin.clone(origin.folder.parent / name, job=name)
    clone.environment |= {"BBB_TOKEN": f"bbb_{token}"} if token else {}
    return clone


async def mark(checkout: Checkout, text: str, *flags: str, code: int = 0) -> Finished:
    return await checkout.shell(f"{MARKS}; echo {text} >>{STORE}/marks; exit {code}", *flags, code=code)


async def save(checkout: Checkout, script: str, *flags: str) -> Finished:
    return await until_saved(checkout, checkout.shell(script, "--save", *flags))


async def save_mark(checkout: Checkout, text: str) -> Finished:
    return await save(checkout, f"{MARKS}; echo {text} >>{STORE}/marks")


async def marks(checkout: Checkout, *flags: str) -> list[str]:
    return (await checkout.shell(MARKS, *flags)).stdout.split()


def key_of(call: Finished) -> str:
    [key] = set(re.findall(r"the save (run\.[\w.]+) of", call.stderr)[-1:])
    return str(key)


async def test_a_save_gives_a_job_only_downloads_and_what_it_names(checkout: Checkout) -> None:
    checkout.write({name: "1\n" for name in ("same", "deleted", "out/tracked")} | {".gitignore": "target\nbuilt\nunnamed\n"})
    checkout.commit()
    leave = f"""mkdir -p {STORE}/read-only ~/.cache/tool target unnamed /tmp/tagged
        touch leftover ~/leftover ~/.cache/tool/a out/built unnamed/file {{target,/tmp/tagged}}/CACHEDIR.TAG
        cd {STORE}; echo 1 >read-only/file; ln read-only/file hard; ln -s /etc/passwd soft; mkfifo pipe
        chmod 640 hard; chmod 555 read-only; touch -d @1000.5 hard"""
    main = job(checkout)
    await main.run("--keep=out/", "--keep=unnamed", "--keep=typo", "--", "bash", "-ec", leave)
    assert "(--keep names /build/checkout/typo, where nothing was made)" in (await save(main, "true")).stderr
    checkout.git("rm", "--quiet", "deleted", "out/tracked")
    checkout.commit()

    # The first job gets the spare, and the other one a new runner.
    for _ in range(2):
        pull_request = job(checkout)
        listed = await pull_request.shell("cd; find . /tmp -name .git -prune -o -print | LC_ALL=C sort", "--keep=out")
        line = r"the save run\.\w+ of \d+ s ago starts a \w+ runner on \S+ \(more comes with --keep=\S+/unnamed\)"
        assert re.search(line, listed.stderr), listed.stderr
        files = ["", "/.gitignore", "/file", "/out", "/out/built", "/same"]
        downloads = ["", *(f"/_cacache{it}" for it in ("", "/hard", "/read-only", "/read-only/file", "/soft"))]
        found = [it for it in listed.stdout.split() if not re.fullmatch(r"\./\.b.*|\.", it)]
        assert found == [*(f"./.npm{it}" for it in downloads), *(f"./checkout{it}" for it in files), "/tmp"]
        attributes = await pull_request.shell(f"cd {STORE}; stat -c '%a %h %.1Y' hard; stat -c %a read-only; readlink soft")
        assert attributes.stdout.splitlines() == ["640 2 1000.5", "555", "/etc/passwd"]
        assert (await pull_request.shell("test same -nt out/built; git status --porcelain")).stdout == ""
    assert COLD_START in (await pull_request.shell("test ! -e ~/.npm", "--fresh")).stderr


async def test_a_save_of_version_1_gives_a_job_only_what_it_inherits(checkout: Checkout, node: Node, work: Path) -> None:
    key = key_of(await save(job(checkout), "true"))
    inherited = [".npm/_cacache/a", "checkout/build/a", ".cache/bazel/_bazel_build/0/external/a"]
    others = [".cache/go-build/a", "checkout/target/CACHEDIR.TAG", ".cache/bazel/_bazel_build/0/execroot/_main/bazel-out/a"]
    for path in inherited + others:
        (work / "old/home" / path).parent.mkdir(parents=True)
        (work / "old/home" / path).write_text(path)
    # That version has the format of `cache save`, with one more file.
    shutil.copy(CHECKOUT / "tests/released/save-checkout-1.pb", work / "old/checkout")
    await run(BINARY, "cache", "save", "old", ".", cwd=work / "old", env=checkout.environment)

    async def post(route: str, body: object) -> str:
        return (await run("curl", "-sf", "--json", json.dumps(body), f"http://127.0.0.1:{node.port}/files/{route}")).stdout

    entry = json.loads(await post("restore", {"key": "old", "fallbacks": [], "paths": []}))
    description = json.loads((CHECKOUT / "tests/released/save-description-1.json").read_text())
    description |= dict.fromkeys(["saved_ms", "begun_ms"], int(time.time() * 1000))
    # Such a save is from an image. This test has none, so the save needs a list of the host's tools.
    current = json.loads(await post("restore", {"key": key, "fallbacks": [], "paths": []}))
    description["tools"] = json.loads(current["description"])["tools"]
    await post("save", entry | {"key": key, "description": json.dumps(description)})
    found = await job(checkout).shell(f"cd; cat {' '.join(inherited + others)} 2>/dev/null || true", "--keep=build")
    assert found.stdout == "".join(inherited)


async def test_a_runner_is_passed_on_while_its_save_exists(cluster: Cluster, work: Path) -> None:
    cluster.environment |= SHORT_HOLD
    node = await cluster.add_node(1)
    origin = Checkout(work / "origin", node.url)
    await save_mark(job(origin), "saved")
    await until_no_runner_is_held(node)
    await mark(job(origin), "unsaved")
    await until_no_runner_is_held(node)
    assert await marks(job(origin)) == ["saved", "unsaved"]


async def test_a_refused_save_ends_no_spare(cluster: Cluster, work: Path) -> None:
    node = await cluster.add_node(1, "--cache_size=128MiB")
    origin = Checkout(work / "origin", node.url)
    await save_mark(job(origin), "main")
    await until_spares(node, 1)
    # Each file takes a block of the disk.
    refused = await job(origin).shell(f"cd {STORE}; seq 9000 | xargs touch", "--save")
    assert "nothing was saved: it takes over 32 MiB, a quarter of the worker's --cache_size" in refused.stderr
    assert len(list(work.glob("**/scheduler/spares-v1/*"))) == 1
    await until_spares(node, 1)
    assert "starts a spare runner" in (await job(origin).run("true")).stderr


async def test_only_what_a_trusted_call_has_left_reaches_others(cluster: Cluster, policy: Path, work: Path) -> None:
    origin = Checkout(work / "origin", (await cluster.add_node(1, f"--policy={policy}")).url)
    await save_mark(job(origin, "ci"), "main")
    assert (await save_mark(job(origin, "pr"), "pr")).stdout == "main\n"
    assert "nothing was saved: the call lacks the permission `upload`" in (await mark(job(origin, "dev"), "dev", "--save")).stderr
    assert "nothing was saved: the call has failed" in (await mark(job(origin, "ci"), "failed", "--save", code=1)).stderr
    with_secret = job(origin, "ci")
    with_secret.environment["KEY"] = "some-secret-value"
    assert (await mark(with_secret, "secret", "--secret=KEY")).stdout == "main\n"
    assert "nothing was saved: the runner has had a secret" in (await with_secret.run("--save", "true")).stderr
    assert [await marks(job(origin, token)) for token in ("ci", "other", "pr")] == [["main"], ["main"], ["main", "pr"]]
    await save_mark(job(origin, "ci"), "later")
    assert await marks(job(origin, "pr")) == ["main", "later"]
    elsewhere = job(origin, "ci")
    elsewhere.git("remote", "set-url", "origin", "https://example.com/another")
    assert await marks(elsewhere) == []


@release
async def test_what_a_failed_job_has_left_is_never_saved(cluster: Cluster, work: Path) -> None:
    cluster.environment |= SHORT_HOLD
    node = await cluster.add_node(1)
    origin = Checkout(work / "origin", node.url)
    await mark(job(origin), "failed", code=1)
    await until_no_runner_is_held(node)
    second = job(origin)
    assert await marks(second) == ["failed"]
    assert "nothing was saved: a call of an earlier job has failed" in (await second.run("--save", "true")).stderr
    await until_no_runner_is_held(node)
    third = job(origin)
    assert await marks(third) == []
    await save_mark(third, "passed")
    await until_no_runner_is_held(node)
    await mark(job(origin), "failed", code=1)
    await until_no_runner_is_held(node)
    assert (await save_mark(job(origin), "last")).stdout == "passed\n"


@release
@pytest.mark.parametrize("way", ["distrust", "delete"])
async def test_a_withdrawn_save_takes_its_runners_and_spares_with_it(cluster: Cluster, policy: Path, work: Path, way: str) -> None:
    cluster.environment |= SHORT_HOLD
    node = await cluster.add_node(1, f"--policy={policy}")
    origin = Checkout(work / "origin", node.url)
    main = job(origin, "ci")
    key = key_of(await save_mark(main, "bad"))
    assert await marks(job(origin, "dev")) == ["bad"]
    assert (await save_mark(job(origin, "pr"), "pr")).stdout == "bad\n"
    await until_spares(node, 1)
    if way == "distrust":
        await run(BINARY, "distrust", "--identity=ci/1", "now", env=main.environment)
    else:
        command = printed("docs/reference/run.md#withdraw-a-save").replace("run.5c1e0b7d2a9f4e6380ab", key)
        await run("sh", "-c", command.replace("https://builds.example.com:1234", f"http://127.0.0.1:{node.port}"), env=main.environment)
        said = (await main.run("--save", "true")).stderr
        assert "nothing was saved: the runner descends from a save that was removed" in said or "in the background" in said
    await until_no_runner_is_held(node)
    assert [await marks(job(origin, token)) for token in ("ci", "dev", "pr")] == [[], [], []]
    await save_mark(job(origin, "ci"), "good")
    assert await marks(job(origin, "bob")) == ["good"]


@release
async def test_saves_start_from_nothing_regularly_and_expire(cluster: Cluster, policy: Path, work: Path) -> None:
    renewal_s = 15
    cluster.environment["BBB_TEST_SAVE_SPEEDUP"] = str(7 * 86400 // renewal_s)
    origin = Checkout(work / "origin", (await cluster.add_node(1, f"--policy={policy}")).url)
    began = time.monotonic()
    await save_mark(job(origin, "ci"), "old")

    async def starts_cold(token: str, why: str) -> bool:
        return why in (await job(origin, token).run("true")).stderr

    await wait_until("another writer renews the save", lambda: starts_cold("release", "to renew the save run."), 120)
    assert not await starts_cold("pr", COLD_START)
    assert time.monotonic() - began > renewal_s
    await wait_until("the save has expired for others", lambda: starts_cold("dev", COLD_START), 120)
    assert time.monotonic() - began > 2 * renewal_s
    assert (await save_mark(job(origin, "ci"), "new")).stdout == ""
    assert await marks(job(origin, "dev")) == ["new"]


@release
@pytest.mark.parametrize("is_external", [False, True])
async def test_a_worker_follows_the_saves_and_a_stop_waits_for_one(cluster: Cluster, policy: Path, work: Path, is_external: bool) -> None:
    cluster.flags.append(f"--policy={policy}")
    node = await cluster.add_node(0)

    async def add_worker(name: str) -> Node:
        flag = f"--platform=Pool={name}"
        return await (cluster.add_external_worker(node.port, 1, "bbb_worker", [flag]) if is_external else cluster.add_node(1, flag))

    writer, _reader = await add_worker("writer"), await add_worker("reader")
    origin = Checkout(work / "origin", node.url)
    listing = f"cd {STORE}; find . -printf '%p %y %m %l\n' -type f -printf '%T@ %n\n' -exec sha256sum {{}} ';' | LC_ALL=C sort"
    changes = [
        "mkdir -p a/b c; head -c 3M /dev/urandom >large; echo 1 >a/b/file; echo 1 >d; ln -s a e; echo 1 >f; ln f g; chmod 555 a/b",
        "chmod 755 a/b; rm -r a c d e g; echo 1 >a; ln -s large c; mkdir d e; echo 2 >e/file; echo 2 >g",
    ]
    main = job(origin, "ci")
    for change in changes:
        saved = await save(main, f"mkdir -p {STORE}; cd {STORE}; {change}; {listing}", "--platform=Pool=writer")
        assert (await job(origin, "dev").shell(listing, "--platform=Pool=reader")).stdout == saved.stdout
    assert not re.search(r"uploaded \S+ MiB", saved.stderr)

    large = await main.shell(f"head -c 150M /dev/urandom >{STORE}/large; {listing}", "--save", "--platform=Pool=writer")
    await writer.stop()
    assert (await job(origin, "dev").shell(listing, "--platform=Pool=reader")).stdout == large.stdout


@release
async def test_the_checkouts_of_spares_count_against_their_share(cluster: Cluster, work: Path) -> None:
    node = await cluster.add_node(1, "--cache_size=256MiB")
    # Each has 24 MiB in a runner, so two fit.
    for name in "abc":
        checkout = Checkout(work / name, node.url)
        (checkout.folder / "large").write_bytes(os.urandom(12 << 20))
        checkout.commit()
        await save(checkout, "true")
    await until_spares(node, 2)
    # The leader asks for the third one several times meanwhile.
    for _ in range(20):
        runners = json.loads((await node.get("/status.json"))[1])["runners"]
        assert len([it for it in runners if it["identity"] == "spare" and not it["busy"]]) <= 2
        await asyncio.sleep(0.5)


@release
@pytest.mark.tools("registry", "small-image")
async def test_a_save_has_the_downloads_in_its_image_and_no_other_change_of_it(cluster: Cluster, work: Path) -> None:
    with running_registry(work / "registry") as registry:
        image = registry.push("tools:1", "-C", CLIENTS / "small-image", ".")
        origin = Checkout(work / "origin", (await cluster.add_node(1, f"--allowed_images={registry.address}")).url)
        flags = [f"--image={image}", "--env=CARGO_HOME=/usr/cargo"]
        await save(job(origin), "mkdir -p $CARGO_HOME/registry/cache; cd $CARGO_HOME; echo crate >registry/cache/a; : >config", *flags)
        for _ in range(2):
            assert (await job(origin).shell("cd $CARGO_HOME; cat registry/cache/a; test ! -e config", *flags)).stdout == "crate\n"
        assert COLD_START in (await job(origin).run("true")).stderr


@release
@pytest.mark.tap
async def test_a_spare_only_reads_and_gets_the_network_of_its_one_job(cluster: Cluster, policy: Path, work: Path, gates: Path) -> None:
    node = await cluster.add_node(1, f"--policy={policy}", f"--sandbox_folder={gates}")
    bbb = show(TRIAL / "bbb", gates / "bbb")
    origin = Checkout(work / "origin", node.url)
    await run("ip", "address", "add", "11.0.0.9/32", "dev", "lo")
    reach = f"curl -so /dev/null -m 60 -w '%{{http_code}}\\n' http://198.19.255.2:{node.port}/healthz || true"
    daemon = "setsid bash -c 'exec -a bazel\\(app\\) sleep 4321' >/dev/null 2>&1 & until pgrep -f '^bazel' >/dev/null; do :; done"
    warm = f"mkdir -p {STORE}; {{ {bbb} whoami; {reach}; }} >{STORE}/warmed; {daemon}"
    await save(job(origin, "ci"), f"test ! -e {gates}/saved", f"--warm={warm}")
    (gates / "saved").touch()
    for token, status in [("ci", "200"), ("pr", "000"), ("dev", "000")]:
        await until_spares(node, 1)
        taken = await job(origin, token).shell(f"cat {STORE}/warmed; pgrep -f ^bazel >/dev/null; {bbb} whoami; {reach}")
        of_spare, of_job = taken.stdout.split("\n000\n", 1)
        assert "starts a spare runner" in taken.stderr and re.findall(r": (read.*)\.", of_spare) == ["read"], taken.output
        assert f"You are token:{token}/" in of_job and of_job.endswith(f"{status}\n")

    await save(job(origin, "ci"), "true", f"--warm=mkdir -p {STORE}/half; echo ERROR: no such target >&2; exit 7")

    async def names_failure() -> bool:
        said = (await job(origin, "dev").shell(f"test ! -e {STORE}/half")).stderr
        await asyncio.sleep(2)  # Only an idle worker warms a spare.
        return "(its --warm has failed here: exit code 7; ERROR: no such target)" in said

    await wait_until("a job is told of the failure", names_failure, 120)


@release
async def test_a_warming_spare_gives_way_to_work_and_to_a_stop(cluster: Cluster, work: Path) -> None:
    node = await cluster.add_node(1)
    origin = Checkout(work / "origin", node.url)
    await save(job(origin), "true", "--warm=sleep 4321")
    await wait_until("a spare is being warmed", lambda: node.runs("sleep 4321"), 60)
    assert "warming a spare runner, on n0" in (await run(BINARY, "status", f"--server={node.url}")).stdout
    # The digest of its action would lead to the files of the call that has saved.
    [listed] = cluster.folder.parent.glob("**/scheduler/spares-v1/*")
    digest = json.loads(listed.read_text())["hash"]
    pages = [(await node.get(page))[1].decode() for page in ("/queue", "/queue.json", "/status.json")]
    assert "Spare" in pages[0] and "Spare" in pages[1] and not any(digest in page for page in pages)
    async with asyncio.TaskGroup() as group:
        group.create_task(cluster.client(node).build(Action("sleep 5")))
        await wait_until("it has given way", lambda: not node.runs("sleep 4321"), 60)
    await wait_until("it is being warmed again", lambda: node.runs("sleep 4321"), 60)
    with job(origin).started("sleep", "1234") as call:
        await wait_until("it has given way to a job", lambda: node.runs("sleep 1234") and not node.runs("sleep 4321"), 60)
        call.process.terminate()
        await call.end()
    await wait_until("it is being warmed again", lambda: node.runs("sleep 4321"), 60)
    await node.stop()


@release
@pytest.mark.tools("bazel")
async def test_a_pull_request_finds_bazel_running_after_a_restart(cluster: Cluster, policy: Path, work: Path, gates: Path) -> None:
    show_bazel(gates)
    bind(gates / "bin", "/usr/local/bin")
    add_programs(work, BINARY)
    cluster.flags += [f"--policy={policy}", f"--sandbox_folder={gates}"]
    nodes = await cluster.add_nodes(1, 1)
    origin = Checkout(work / "origin", nodes[0].url, example("primes"))
    (origin.folder / "list_primes_test.sh").chmod(0o755)
    origin.commit()
    main = job(origin, "ci")
    await run("sh", "-c", printed("docs/how-to/run.md#saves"), cwd=main.folder, env=main.environment)
    await cluster.stop_all()
    await cluster.start(nodes)
    await until_spares(nodes[0], 2, timeout_s=600)
    builds = json.loads((await nodes[0].get("/builds.json"))[1])
    assert "nobuild //" not in json.dumps(builds).replace("--warm", "")

    passed = await job(origin, "pr").run("bazel", "test", "//...")
    origin.write({"primes_test.c": "int main(void) { return 1; }\n"})
    origin.commit()
    failed = await job(origin, "other").run("bazel", "test", "//...", code=3)
    for call in (passed, failed):
        assert "starts a spare runner" in call.stderr and "Starting local Bazel server" not in call.stderr, call.stderr
        assert "(0 packages loaded, 0 targets configured)" in call.stderr and re.search(r"\d+ remote", call.stderr), call.stderr
