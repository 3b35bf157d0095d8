"""The manual's workflows for GitHub Actions and GitLab, with the real npm."""

import json
import re
from pathlib import Path

import pytest

from lab.cluster import Cluster
from lab.manual import printed
from lab.processes import Finished, bind, run
from lab.recipes import PAGE, show_toolchain
from lab.runners import COLD_START, Checkout, until_saved
from lab.settings import BINARY

SCRIPTS = {"postinstall": "touch node_modules.ready", "test": "rm node_modules.ready && echo zone=$TZ"}
LOCK = {"name": "app", "lockfileVersion": 3, "packages": {"": {"name": "app"}}}


def steps_of(workflow: str) -> str:
    """The script of a workflow, for a machine on which the test is root and the worker has the image's tools."""
    lines = re.findall(r"(?m)^ +- (?:run: )?(.*buildbuildbuild.*)", workflow)
    # The suites `runner` and `identities` sign in with these lines.
    script = "\n".join(line.removeprefix("sudo ") for line in lines if "buildbuildbuild login" not in line)
    return script.replace("${{ vars.CLIENT_URL }}", "$CLIENT_URL").replace("--image=node:26", "--image=none")


@pytest.mark.release
@pytest.mark.tools("npm")
@pytest.mark.parametrize("system", ["github-actions", "gitlab"])
async def test_a_workflow_installs_the_client_and_saves_only_on_main(cluster: Cluster, work: Path, gates: Path, system: str) -> None:
    workflow = printed(f"{PAGE}#{system}")
    [on_main] = re.findall(r"SAVE: .*?(--\w+)", workflow)
    [zone] = re.findall(r"TZ: (\S+)", workflow)
    show_toolchain("npm", gates)
    bind(gates / "bin", "/usr/local/bin")
    node = await cluster.add_node(1, f"--sandbox_folder={gates}")
    files = {"package.json": json.dumps({"name": "app", "scripts": SCRIPTS}), "package-lock.json": json.dumps(LOCK)}
    origin = Checkout(work / "origin", node.url, files)
    variables = {"PATH": "/usr/local/bin:/usr/bin:/bin", "CI": "true", "CLIENT_URL": BINARY.as_uri(), "TZ": zone}

    async def run_steps(job: Checkout, more: dict[str, str]) -> Finished:
        # The CI machine has a /usr/local/bin of its own, which is empty.
        script = f"mount -t tmpfs empty /usr/local/bin\n{steps_of(workflow)}"
        return await run("unshare", "--mount", "sh", "-ec", script, cwd=job.folder, env=job.environment | variables | more)

    main = origin.clone(work / "main", job="main")
    saving = await until_saved(main, run_steps(main, {"SAVE": on_main}))
    pull_request = await run_steps(origin.clone(work / "pull-request", job="pull-request"), {})
    assert COLD_START in saving.stderr and COLD_START not in pull_request.stderr, pull_request.stderr
    assert not re.search("stor(ed|ing) the save", pull_request.stderr)
    assert f"zone={zone}\n" in saving.stdout and f"zone={zone}\n" in pull_request.stdout
