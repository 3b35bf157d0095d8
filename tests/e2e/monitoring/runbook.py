"""Compares the runbook with the code. Prints each difference, and fails if there is one.

runbook.py alerts|states
"""

import re
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
RUNBOOK = ROOT / "docs/runbook.md"


def quoted_rows(text):
    return re.findall(r"(?m)^\| `([^`]+)`[^|]*\| \S", text)


def compare(what, in_code, in_runbook):
    if not in_code:
        yield f"found no {what}"
    for name in sorted(set(in_code) - set(in_runbook)):
        yield f"docs/runbook.md lacks the {what} {name}"
    for name in sorted(set(in_runbook) - set(in_code)):
        yield f"docs/runbook.md has the {what} {name}, which does not exist"


def alerts():
    rules = (ROOT / "monitoring/alerts.yml").read_text().split("- alert: ")[1:]
    tests = (ROOT / "monitoring/alerts.test.yml").read_text()
    names = [rule.split()[0] for rule in rules]
    yield from compare("alert", names, re.findall(r"(?m)^### (Bbb\w+)$", RUNBOOK.read_text()))
    for name, rule in zip(names, rules):
        if f"runbook: docs/runbook.md#{name.lower()}\n" not in rule:
            yield f"{name} does not link to its section"
        if f'alertname="{name}"' not in tests:
            yield f"{name} fires in no test"


def states():
    code = (ROOT / "crates/api/port/src/health.rs").read_text()
    section = RUNBOOK.read_text().split("\n## Health states\n")[1].split("\n## ")[0]
    kinds = (ROOT / "crates/operations/health/src/kinds.rs").read_text()
    names = re.findall(r'Self::\w+ => "(.+)",', code) + re.findall(r'Degraded\("(.+)"\)', kinds)
    yield from compare("health state", names, quoted_rows(section))


if __name__ == "__main__":
    problems = list({"alerts": alerts, "states": states}[sys.argv[1]]())
    sys.exit("\n".join(problems) or None)
