"""Compares the runbook with the code. Prints each difference, and fails if there is one.

runbook.py messages|alerts|states
"""

import re
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
RUNBOOK = ROOT / "docs/runbook.md"
MESSAGES = ROOT / "docs/reference/messages.md"

STRING = r'"(?:[^"\\]|\\.)*"'
TEST_MODULE = r"#\[cfg\(test\)\]\n(?:#\[.*\n)*(?:pub\S* )?mod (\w+)"


def production_sources():
    """Yields the path and text of each source file, without test modules and comment lines."""
    files = {path: path.read_text() for path in ROOT.glob("crates/**/src/**/*.rs")}
    tests = set()
    for path, text in files.items():
        folder = path.parent if path.stem in ("lib", "main") else path.with_suffix("")
        tests.update(folder / name for name in re.findall(TEST_MODULE + ";", text))
    for path, text in sorted(files.items()):
        if path.relative_to(ROOT).parts[1] == "tools" or tests & {path.with_suffix(""), *path.parents}:
            continue
        text = re.sub(TEST_MODULE + r" \{\n(?s:.*?)\n\}\n", "", text)
        yield path, re.sub(r"(?m)^\s*//.*", "", text)


def format_string(arguments):
    """The first string literal that is an argument by itself, and not the value of a field."""
    depth, previous = 0, ","
    for match in re.finditer(STRING + r"|\S", arguments, re.DOTALL):
        token = match[0]
        if token[0] == '"' and depth == 0 and previous == ",":
            return token
        depth += (token in "([{") - (token in ")]}")
        if depth < 0:
            break
        previous = token
    sys.exit(f"a log statement has no message: {arguments[:80]}")


def as_logged(literal):
    """The text of a format string, with … for each value."""
    text = re.sub(r"\\\n\s*", "", literal[1:-1]).replace('\\"', '"')
    return re.sub(r"\{[^{}]*\}", "…", text)


def startup_warnings():
    exposure = (ROOT / "crates/buildbuildbuild/src/exposure.rs").read_text()
    functions = re.findall(r"/// Warns .*?\n\}\n", exposure, re.DOTALL)
    return [format_string(function.split("format!(")[-1]) for function in functions]


def storage_errors():
    errors = (ROOT / "crates/storage/store/src/error.rs").read_text()
    return re.findall(rf"#\[error\(({STRING})\)\]\s*Unavailable", errors)


def logged_messages():
    # These statements log a text that is made elsewhere.
    indirect = {'"{warning}"': startup_warnings(), '"{message}"': storage_errors()}
    for path, text in production_sources():
        for call in re.finditer(r"\b(?:warn|error)!\(", text):
            literal = format_string(text[call.end() :])
            for each in indirect.get(literal, [literal]):
                yield as_logged(each), path.relative_to(ROOT)


def quoted_rows(text):
    return re.findall(r"(?m)^\| `([^`]+)`[^|]*\| \S", text)


def describes(row, message):
    """A row quotes a message from its start to the end of a clause."""
    return re.match(re.escape(row) + r"($|[;:.] )", message)


def messages():
    rows = quoted_rows(MESSAGES.read_text())
    logged = dict(logged_messages())
    for message, path in logged.items():
        if not any(describes(row, message) for row in rows):
            yield f"docs/reference/messages.md lacks a message of {path}: {message}"
    for row in rows:
        if not any(describes(row, message) for message in logged):
            yield f"docs/reference/messages.md has a message that is not logged: {row}"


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
    kinds = (ROOT / "crates/buildbuildbuild/src/health/kinds.rs").read_text()
    names = re.findall(r'Self::\w+ => "(.+)",', code) + re.findall(r'Degraded\("(.+)"\)', kinds)
    yield from compare("health state", names, quoted_rows(section))


if __name__ == "__main__":
    problems = list({"messages": messages, "alerts": alerts, "states": states}[sys.argv[1]]())
    sys.exit("\n".join(problems) or None)
