"""scripts/passes.sh, in a small checkout whose steps have all passed."""

# mypy: allow-untyped-decorators

import os
import subprocess
from pathlib import Path

import pytest
from lab.loopback import CHECKOUT

STEPS = "seeds fuzz suite:one suite:two upgrade:abc"
FILES = {
    ".gitignore": "target",
    "target/node": "",
    "README.md": "",
    "crates/lib.rs": "",
    "tests/e2e/lib.sh": "",
    "tests/e2e/one/suite": "cat README.md",
    "tests/e2e/two/suite": "cp ../restarts/project .",
    "tests/e2e/restarts/suite": ". tests/e2e/helper/lib.sh",
    "tests/e2e/helper/lib.sh": "",
}


def run(checkout: Path, script: str) -> str:
    prelude = 'root=$PWD; . "$0"; begin() { TIER_SUBJECT=$(tier_subject target/node); }; '
    command = ["bash", "-euo", "pipefail", "-c", prelude + script, str(CHECKOUT / "scripts/passes.sh")]
    return " ".join(subprocess.check_output(command, cwd=checkout, env={**os.environ, "CARGO_TARGET_DIR": ""}, text=True).split())


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert run(tmp_path, f"git init -q; git add .; begin; for step in $(due {STEPS}); do echo $step; record_pass $step; done") == STEPS
    return tmp_path


@pytest.mark.parametrize(
    ("change", "due"),
    [
        ("touch README.md target/other", ""),
        ("echo >>target/node", STEPS),
        ("export BBB_ROUNDS=123", STEPS),
        ("rm tests/e2e/lib.sh", STEPS),
        ("echo >>README.md", "seeds suite:one"),
        ("echo >>crates/lib.rs", "seeds fuzz"),
        ("touch tests/e2e/one/new", "suite:one"),
        ("echo >>tests/e2e/helper/lib.sh", "suite:two upgrade:abc"),
    ],
)
def test_a_change_makes_its_steps_due(checkout: Path, change: str, due: str) -> None:
    assert run(checkout, f"{change}; begin; due {STEPS}") == due


def test_a_step_whose_files_change_while_it_runs_is_not_recorded(checkout: Path) -> None:
    assert run(checkout, "begin; due moto; touch new; record_pass moto; rm new; due moto") == "moto moto"
