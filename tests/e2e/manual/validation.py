"""Lets our programs check the subcommands, flags, settings and policy keys in a block, without running the block."""

import re
import shlex
from collections.abc import Iterator
from itertools import takewhile

from lab.manual import Block
from lab.shell import simple_commands

from .job import Failed
from .machine import Machine

PROGRAMS = ("buildbuildbuild", "bbb", "bbb-autoscale")
# Our image, or its service in compose.yaml.
IMAGE = re.compile(r"[\w./]+/buildbuildbuild:[\w.]+|cli")
# After these words, the name of a program is that of a service, a user, a namespace or a release.
NAMING = {"systemctl", "journalctl", "kubectl", "helm", "install", "job_name:"}


def validate(machine: Machine, block: Block) -> None:
    """Raises `Failed` with the program's complaint."""
    for call in calls(block.text.replace("HASH/SIZE", f"{0:064}/1")):
        _validate_call(machine, call)
    # The chart has a name of its own for the bucket.
    if settings := dict(re.findall(r"\b(BBB_\w+)=(\S*)", block.text.replace("bucket.url=", "BBB_BUCKET="))):
        _validate_settings(machine, settings)
    if block.language == "toml":
        _validate_policy(machine, block.text)


def calls(text: str) -> Iterator[list[str]]:
    """The command lines of our programs."""
    if text.startswith("--"):
        text = f"buildbuildbuild {text}"
    for variable, flag in re.findall(r"^(\w+)=(--\S+)$", text, re.MULTILINE) + re.findall(r"\b([A-Z]+): .*?(--\w+)", text):
        text = text.replace(f"${variable}", flag)
    for words in simple_commands(text.replace("cargo run --", "buildbuildbuild")):
        if words[0] == "kubectl" and "--" in words:
            words = words[words.index("--") :]
        for index, word in enumerate(words):
            if word in NAMING:
                break
            if (word in PROGRAMS or IMAGE.fullmatch(word)) and words[index - 1] != "-u":
                yield [word if word in PROGRAMS else "buildbuildbuild", *words[index + 1 :]]
                break


def _validate_call(machine: Machine, call: list[str]) -> None:
    """A program parses the words before `--help`, and then exits."""
    # What follows `--` is the command of `run`.
    own_words = takewhile(lambda word: word != "--", call)
    usage = machine.run(shlex.join([*own_words, "--help"]))
    # Python's parser reports unknown flags only after it has obeyed --help.
    if call[0] == "bbb-autoscale" and (unknown := _flags(" ".join(call)) - _flags(usage)):
        raise Failed(f"bbb-autoscale has no {unknown}")


def _flags(text: str) -> set[str]:
    return set(re.findall(r"--[\w-]+", text))


def _validate_settings(machine: Machine, settings: dict[str, str]) -> None:
    lines = "".join(f"{name}={value}\n" for name, value in settings.items())
    machine.append("settings", re.sub(r"\$\w+|…", "placeholder", lines))
    machine.run("buildbuildbuild --config=settings --print_config")


def _validate_policy(machine: Machine, policy: str) -> None:
    machine.append("policy.toml", policy)
    machine.node("--policy=policy.toml", slots=0)
