"""Where the programs are, and how long a test is. tests/e2e/README.md describes the variables."""

import os
from pathlib import Path
from typing import TypeVar

from .loopback import CHECKOUT

Value = TypeVar("Value")

_DEBUG_BUILD = Path(os.environ.get("CARGO_TARGET_DIR", CHECKOUT / "target"), "debug")
BINARY = Path(os.environ.get("BBB_BINARY", _DEBUG_BUILD / "buildbuildbuild")).resolve()
# Has `bbb` and the programs of bbb-e2e-tools.
TRIAL = Path(os.environ.get("BBB_TRIAL", _DEBUG_BUILD)).resolve()
CLIENTS = Path(os.environ.get("BBB_CLIENTS", CHECKOUT / "target/clients")).resolve()
# Has a folder for the files and logs of each suite.
RUNS = CLIENTS / "runs"
IS_LONG = os.environ.get("BBB_LONG") == "yes"


def by_length(short: Value, long: Value) -> Value:
    return long if IS_LONG else short


def rounds(default: int) -> int:
    return int(os.environ.get("BBB_ROUNDS", default))
