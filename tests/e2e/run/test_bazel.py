"""The manual's page, with a real Bazel in the runner."""

import json
import re
from pathlib import Path

import pytest

from lab.call_pages import id_of
from lab.cluster import Cluster
from lab.machine import add_programs
from lab.manual import printed
from lab.processes import Finished, bind, run
from lab.registry import running_registry
from lab.runners import COLD_START, Checkout, example, show_bazel
from lab.settings import BINARY, CLIENTS

PAGE = "docs/how-to/run.md"


@pytest.mark.tools("bazel")
async def test_bazel_uses_a_cluster_of_one_slot_without_any_edit(cluster: Cluster, policy: Path, work: Path, gates: Path) -> None:
    show_bazel(gates)
    # The worker's own tools now include Bazel.
    bind(gates / "bin", "/usr/local/bin")
    node = await cluster.add_node(1, f"--policy={policy}", f"--sandbox_folder={gates}")
    files = example("primes")
    # As a workspace names its cluster, at an address that no runner reaches.
    files[".bazelrc"] += "build --config=office\nbuild:office --remote_executor=grpcs://127.0.0.1:9 --bes_backend=grpcs://127.0.0.1:9\n"
    add_programs(work, BINARY)
    checkout = Checkout(work / "checkout", node.url, files)
    (checkout.folder / "list_primes_test.sh").chmod(0o755)
    checkout.git("remote", "add", "origin", "git@example.com:acme/primes.git")
    checkout.git("switch", "--quiet", "-c", "topic")
    # This identity may run one action at a time.
    checkout.environment["BBB_TOKEN"] = "bbb_ci"

    async def test() -> str:
        return (await run("sh", "-c", printed(f"{PAGE}#run-a-command"), cwd=checkout.folder, env=checkout.environment)).output

    first = await test()
    assert COLD_START in first and re.search(r"processes: .*\d+ remote\.", first), first
    [build] = set(re.findall(rf"results to: http://127.0.0.1:{node.port}/i/([\w-]+)", first))
    page = (await node.get(f"/i/{build}"))[1].decode()
    assert all(text in page for text in ("topic", "example.com/acme/primes", checkout.git("rev-parse", "HEAD")[:7], "ann"))
    assert f'href="/i/{build}"' in (await node.get("/nodes"))[1].decode()
    second = await test()
    assert "Starting local Bazel server" in first and "Starting local Bazel server" not in second and "(cached) PASSED" in second
    [listed] = json.loads((await node.get("/status.json"))[1])["runners"]
    assert listed["invocation"] in second and listed["memory_bytes"] > 50 << 20

    long_failure = 'int main(void) { for (int i = 0; i < 9999; i++) printf("line %d\\n", i); return 1; }'
    checkout.write({"primes_test.c": f"#include <stdio.h>\n{long_failure}\n"})
    each = printed(f"{PAGE}#read-a-failure").splitlines()
    failed, report, log = [await run("sh", "-c", line, code=None, cwd=checkout.folder, env=checkout.environment) for line in each]
    assert (failed.code, report.code, log.code) == (3, 0, 0), report.output + log.output
    assert f" is {id_of(failed)}" in report.stderr and report.stdout.startswith("## Failed") and "//:primes_test" in report.stdout
    assert log.stdout.endswith("".join(f"line {number}\n" for number in range(9999)))

    async def shell(line: str, token: str = "bbb_ci") -> Finished:
        return await run("sh", "-c", line, code=None, cwd=checkout.folder, env=checkout.environment | {"BBB_TOKEN": token})

    checkout.git("restore", "primes_test.c")
    for typo in ("--tset", "--config=nope", "//:nope"):
        await test()
        failed_early = id_of(await shell(f"buildbuildbuild run -- bazel test {typo} //..."))
        said = (await shell("buildbuildbuild report --wait=0s")).output
        assert f" is {failed_early}" in said and "## Passed" not in said, said
    await shell("buildbuildbuild run -- bazel test //:primes_test", "bbb_dev")
    said = (await shell("buildbuildbuild report")).output
    assert f"your latest build of this job is {failed_early}" in said and "by token:dev/1" in said, said


@pytest.mark.tools("registry", "small-image")
async def test_options_and_the_image_of_setup(cluster: Cluster, work: Path) -> None:
    with running_registry(work / "registry") as registry:
        image = registry.push("tools:1", "-C", CLIENTS / "small-image", ".")
        node = await cluster.add_node(1, f"--allowed_images={registry.address}")
        add_programs(work, BINARY)
        script = '#!/bin/sh\nmkdir -p out; echo "$MODE $API_TOKEN" >out/report; test ! -e /usr/bin/git\n'
        checkout = Checkout(work / "checkout", node.url, {"build.sh": script, "MODULE.bazel": "", ".gitignore": "/out\n"})
        (checkout.folder / "build.sh").chmod(0o755)
        checkout.environment["API_TOKEN"] = "value"
        command = printed(f"{PAGE}#options").replace("rust:1.100", image)
        assert COLD_START in (await run("sh", "-c", command, cwd=checkout.folder, env=checkout.environment)).stderr
        assert (checkout.folder / "out/report").read_text() == "release value\n"

        await checkout.run("./build.sh", code=1)
        await run(BINARY, "setup", "bazel", f"--image=docker://{image}", "--write", cwd=checkout.folder, env=checkout.environment)
        await checkout.run("./build.sh")
        assert '"--config=remote"' in (await checkout.run("cat", "/build/.bazelrc")).stdout
        await checkout.run("--image=none", "./build.sh", code=1)
