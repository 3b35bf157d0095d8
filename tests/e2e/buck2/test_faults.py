"""Machines come and go, and a cache forgets."""

# mypy: allow-untyped-decorators

import os
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from lab.reference.deployment import SLOTS, Deployment
from lab.reference.servers import until

from .project import Project

ACTIONS = 8


@pytest.mark.parametrize("how", ["killed", "restarted"])
@pytest.mark.parametrize("site", ["haproxy", "nginx"], indirect=True)
def test_nodes_leave_in_turn(project: Project, site: Deployment, how: str) -> None:
    gate = Path(os.environ["GATES"], str(uuid.uuid4()))
    for number in range(ACTIONS):
        project.genrule(f"part{number}", f"until [ -e {gate} ]; do sleep 0.5; done; echo {number} >$OUT")
    project.genrule("whole", f"cat {' '.join(f'$(location :part{number})' for number in range(ACTIONS))} >$OUT")
    with ThreadPoolExecutor() as threads:
        build = threads.submit(project.text, ":whole")
        try:
            for node in [*site.fronts, site.workers[0]]:
                until("all slots are busy", lambda: build.done() or site.metric("buildbuildbuild_executing_operations ") >= 3 * SLOTS)
                if how == "killed":
                    node.kill()
                site.stop(node)
                site.start(node)
                site.wait_until_whole()
        finally:
            gate.touch()
        assert build.result().split() == [str(number) for number in range(ACTIONS)]


def test_the_daemon_outlives_an_eviction(example: Project, node: None) -> None:
    example.genrule("first", "seq 1000000 >$OUT")
    for name in ("second", "third"):
        example.genrule(name, "wc -l <$(location :first) >$OUT")
    example.run("buildbuildbuild setup buck2 --write && buck2 build :second")
    example.run("for key in {10..40}; do head -c 10M /dev/urandom | curl -fsS -X PUT --data-binary @- 127.0.0.1:1234/gradle/$key; done")
    assert "run `buck2 kill`" in example.run("buck2 build :third", fails=True)
    example.run("buck2 kill")
    assert example.text(":third") == "1000000\n"
