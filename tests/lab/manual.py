"""The code blocks of the manual, for every suite that runs one.

A section is named like a link from the checkout's root: `docs/how-to/images.md#set-up-bazel`. Without an anchor, that is the whole page.
The suite `manual` runs a block unless the line before it has a mark: `<!-- run by: SUITE -->` or `<!-- not run: REASON -->`.
A suite gets a block's text with `Block.take`, and fails at its end if it has not taken all that are marked with its name.

    python -m lab.manual take SECTION [--language=NAME] [--number=N]   prints the blocks of a section
    python -m lab.manual left SUITE                                    prints the places of the blocks that the suite has still to take
"""

import argparse
import os
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import cache
from itertools import pairwise
from pathlib import Path

from markdown_it import MarkdownIt
from markdown_it.token import Token

from .loopback import CHECKOUT

PAGES = ("README.md", "examples/README.md", "docs/start/*.md", "docs/how-to/*.md")
MARK = re.compile(r"<!-- (run by|not run): (\S.*) -->")


@dataclass(frozen=True)
class Block:
    page: str
    line: int
    anchor: str  # Of the heading above it.
    language: str  # Empty for an indented block.
    text: str
    run_by: str | None = None
    not_run: str | None = None

    def __str__(self) -> str:
        return f"{self.page}:{self.line}"

    @property
    def is_marked(self) -> bool:
        return bool(self.run_by or self.not_run)

    def take(self, placeholders: Mapping[str, str] | None = None) -> str:
        """Returns the text with these placeholders filled in, and records that the suite runs it."""
        text = self.text
        for name, value in (placeholders or {}).items():
            parts = re.split(rf"(?<!\w){re.escape(name)}(?!\w)", text)
            if len(parts) == 1:
                raise LookupError(f"{self}: the block has no placeholder {name}")
            text = value.join(parts)
        with _record().open("a") as record:
            print(self, file=record)
        return text

    def was_taken(self) -> bool:
        return _record().exists() and str(self) in _record().read_text().splitlines()


def blocks(section: str) -> list[Block]:
    """The blocks of a section, without those of its subsections. Raises `LookupError` if there are none."""
    page, _, anchor = section.partition("#")
    found = [block for block in _of_page(page) if anchor in ("", block.anchor)]
    if not found:
        raise LookupError(f"{section} has no code block")
    return found


def all_blocks() -> list[Block]:
    paths = [path for pattern in PAGES for path in sorted(CHECKOUT.glob(pattern))]
    return [block for path in paths for block in _of_page(str(path.relative_to(CHECKOUT)))]


def left_by(suite: str) -> list[str]:
    """The places of the blocks that are marked with the suite's name, and that it has not taken."""
    return [str(block) for block in all_blocks() if block.run_by == suite and not block.was_taken()]


def printed(section: str, language: str | None = None, number: int | None = None) -> str:
    """Takes the blocks of a section, or only those in one language, or only the one with a number from 1."""
    found = [block for block in blocks(section) if language in (None, block.language)]
    if not found:
        raise LookupError(f"{section} has no code block in {language}")
    return "".join(block.take() for block in ([found[number - 1]] if number else found))


def parse(page: str, source: str) -> Iterator[Block]:
    anchor = ""
    for before, token in pairwise([Token("start", "", 0), *MarkdownIt().parse(source)]):
        if before.type == "heading_open":
            anchor = re.sub(r"[^\w -]", "", token.content.lower()).replace(" ", "-")
        elif token.type in ("fence", "code_block") and token.map:
            mark = dict(MARK.findall(before.content)) if before.type == "html_block" else {}
            yield Block(page, token.map[0] + 1, anchor, token.info, token.content, mark.get("run by"), mark.get("not run"))


@cache
def _of_page(page: str) -> list[Block]:
    return list(parse(page, (CHECKOUT / page).read_text()))


def _record() -> Path:
    return Path(os.environ["BBB_WORK"], "taken-blocks")


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("command", choices=("take", "left"))
    parser.add_argument("name")
    parser.add_argument("--language")
    parser.add_argument("--number", type=int)
    arguments = parser.parse_args()
    if arguments.command == "take":
        print(printed(arguments.name, arguments.language, arguments.number), end="")
    else:
        for place in left_by(arguments.name):
            print(place)


if __name__ == "__main__":
    main()
