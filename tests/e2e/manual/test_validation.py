"""Every block is validated in both tiers, whichever suite runs it. A misspelling in a page fails the suite."""

from dataclasses import replace

import pytest

from lab.manual import Block, all_blocks, blocks

from .job import Failed
from .machine import Machine
from .output import shows
from .validation import calls, validate

OURS = [block for block in all_blocks() if any(calls(block.text)) or "BBB_" in block.text or block.language == "toml"]


def misspelled(page: str, right: str, wrong: str) -> Block:
    block = next(block for block in blocks(page) if right in block.text)
    return replace(block, text=block.text.replace(right, wrong))


@pytest.mark.parametrize("block", OURS, ids=str)
def test_valid(machine: Machine, block: Block) -> None:
    validate(machine, block)


@pytest.mark.parametrize(
    ("page", "right", "wrong"),
    [
        ("docs/how-to/containers.md", "--worker_slots", "--worker_slot"),
        ("docs/how-to/ec2.md", "DRAIN_TIMEOUT", "DRAIN_TIME"),
        ("docs/how-to/ec2.md", "wait-for-notice", "await-notice"),
        ("docs/how-to/ec2.md", "--metadata", "--metadta"),
        ("docs/how-to/identities.md", "--github_audience", "--github_audiense"),
        ("docs/how-to/install.md", "doctor", "docter"),
        ("docs/how-to/kubernetes.md", "--header", "--heder"),
        ("docs/how-to/run.md", "--secret", "--secrt"),
        ("docs/how-to/sign-in.md", "client_secret", "client_secrets"),
    ],
)
def test_a_misspelling_in_a_marked_block_fails(machine: Machine, page: str, right: str, wrong: str) -> None:
    block = misspelled(page, right, wrong)
    assert block.is_marked
    with pytest.raises(Failed, match=f"(?s)(ends:|has no).*{wrong}"):
        validate(machine, block)


@pytest.mark.parametrize("page", ["README.md", "docs/start/one-node.md", "docs/start/cluster.md"])
def test_a_misspelling_in_a_run_block_fails(machine: Machine, page: str) -> None:
    """The flag is on a node in the foreground, on one in the background, and on the first of several commands."""
    with pytest.raises(Failed, match="unknown flag --lisen"):
        machine.start(misspelled(page, "--listen", "--lisen").text)


@pytest.mark.parametrize("script", ["false && true\ntrue", "false | true", "true \\\n && false\ntrue"])
def test_no_failure_is_hidden(machine: Machine, script: str) -> None:
    with pytest.raises(Failed, match="exited with 1"):
        machine.run(script)


def test_a_sample_matches_only_its_own_words() -> None:
    assert shows("Build 12ab34cd-56:  2 cached", "Build 4f960fc0-…: 2 cached")
    assert not shows("Build 12ab34cd-56: 2 missed", "Build 4f960fc0-…: 2 cached")
