"""Reads the files that `init` writes."""

import re
import shlex
from pathlib import Path


def admin_variables(folder: Path) -> dict[str, str]:
    return dict(word.split("=", 1) for word in shlex.split((folder / "admin.env").read_text(), comments=True) if word != "export")


def build_flags(bazelrc: str) -> list[str]:
    """The flags of the lines for `build` that belong to no config."""
    return shlex.split("\n".join(re.findall("(?m)^build (.*)", bazelrc)), comments=True)
