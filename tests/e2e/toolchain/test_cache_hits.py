"""The commands that examine the image's compiler are no cache hits of a build."""

import json
import os
import uuid
from contextlib import closing
from urllib.request import ProxyHandler, build_opener

from lab.bazel import Bazel
from lab.tasks import wait_for

from .test_toolchain import REMOTE, new_workspace, set_up


def recorded(build: str) -> dict[str, int]:
    url = f"{os.environ['BBB_SERVER'].replace('grpc:', 'http:')}/i/{build}.json"
    with build_opener(ProxyHandler({})).open(url) as response:
        totals: dict[str, int] = json.load(response)["build"]["actions"]
    return totals


def test_a_build_whose_actions_all_run_has_no_hits() -> None:
    with closing(Bazel(7, new_workspace("first"))) as bazel:
        set_up(bazel)
        # After `clean --expunge`, Bazel asks the same questions again.
        for _ in range(2):
            build = str(uuid.uuid4())
            bazel.run("clean", "--expunge")
            bazel.run("build", REMOTE, f"--invocation_id={build}", f"--action_env=BUILD={build}", "//good:sign")
    totals = wait_for("its actions are recorded", lambda: it if (it := recorded(build))["executed"] else None)
    assert totals["hits"] == 0
