"""python -m manual.lint PAGE...: reports the code blocks that no test runs and no mark explains."""

import sys
from importlib import import_module
from pathlib import Path

from lab.loopback import CHECKOUT
from lab.manual import Block, parse

from .claims import claimed


def problem_of(block: Block) -> str | None:
    if block.run_by and block.run_by not in other_suites():
        return f"there is no other suite '{block.run_by}'"
    if not block.is_marked and block not in claimed:
        return "run this block in tests/e2e/manual, or put '<!-- run by: SUITE -->' or '<!-- not run: REASON -->' before it"
    return None


def other_suites() -> set[str]:
    return {"packages"} | {folder.name for folder in CHECKOUT.glob("tests/e2e/*/")} - {"manual"}


def main(pages: list[str]) -> None:
    for tests in Path(__file__).parent.glob("test_*.py"):
        import_module(f".{tests.stem}", __package__)
    blocks = [block for page in pages for block in parse(page, Path(page).read_text())]
    if problems := [f"{block}: {problem}" for block in blocks if (problem := problem_of(block))]:
        sys.exit("\n".join(problems))


if __name__ == "__main__":
    main(sys.argv[1:])
