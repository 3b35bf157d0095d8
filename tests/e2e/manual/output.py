"""Reads what a command prints, and compares it with the sample in the manual."""

import re

# An ellipsis, with the beginning of an id that it shortens.
OMISSION = re.compile(r"\s*(?:\b[0-9a-f]{8}-?)?…\s*")


def shows(output: str, sample: str) -> bool:
    """Whether the output contains the sample. Spaces and line breaks may differ, and an ellipsis stands for the rest of a line or less."""
    parts = (r"\s+".join(map(re.escape, part.split())) for part in OMISSION.split(sample))
    return re.search(r"\s*.*\s*".join(parts), output) is not None


def command_and_sample(console: str) -> tuple[str, str]:
    """Splits a block that begins with a prompt."""
    command, _, sample = console.removeprefix("$ ").partition("\n")
    return command, sample


def find(pattern: str, output: str) -> str:
    """The first match, or its group if the pattern has one."""
    found = re.search(pattern, output)
    assert found, f"'{pattern}' is not in:\n{output}"
    return found[found.lastindex or 0]


def link_in(output: str) -> str:
    """The link to a build's page."""
    return find(r"https?://\S+/i/[0-9a-f-]{36}", output)
