"""check-links.py FILE...: prints each reference that leads nowhere, and fails if there is one.

A reference is a relative link in a Markdown file, or the path of a page of the manual in any text file. Either may have an anchor.
The paths that released versions print must exist too, and the manual's lists must name every page and every decision.
"""

import re
import sys
from collections import Counter
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from urllib.parse import unquote

ROOT = Path(__file__).resolve().parents[1]
DOCS = ROOT / "docs"

# Pages that the last release names in a program, a package or an alert rule.
RELEASED_PAGES = ["runbook.md"]
RELEASED_ALERTS = """
    ActionErrors BucketErrors BucketFailing BucketSlow ClusterDown DamagedEntries DiskFailing DiskFull EventsDropped FileDescriptors
    LongDrain LongQueue MembersDisagree NodeDown NoPeers QueueWithoutWorkers Retries RowsDropped RpcErrors WriteBackStuck
"""

FENCED_CODE = re.compile(r"^ *```.*?^ *```", re.MULTILINE | re.DOTALL)
INLINE_CODE = re.compile(r"(`+)[^\n]*?\1")
# The target of `[text](target)`, or of the definition `[name]: target`.
LINK = re.compile(r"(?:\]\(|^\[[^\]\n]+\]: +)([^)\s]+)", re.MULTILINE)
URL = re.compile(r"[a-z][a-z0-9+.-]*://\S+|mailto:\S+")
PAGE_PATH = re.compile(r"(?<![\w-])docs/[\w/-]+\.md(?:#[\w-]+)?")


def without(pattern: re.Pattern[str], text: str) -> str:
    """Removes the matches, and keeps the line numbers of the rest."""
    return pattern.sub(lambda match: "\n" * match[0].count("\n"), text)


@cache
def anchors(page: Path) -> set[str]:
    """The anchors that GitHub gives to the page's headings. A repeated heading gets a number."""
    seen: Counter[str] = Counter()
    found = set()
    for heading in re.findall(r"(?m)^#+ +(.+)", without(FENCED_CODE, page.read_text(encoding="utf-8"))):
        text = re.sub(r"\]\([^)]*\)", "", heading).strip()
        name = re.sub(r"[^\w -]", "", text).lower().replace(" ", "-")
        found.add(f"{name}-{seen[name]}" if seen[name] else name)
        seen[name] += 1
    return found


def resolves(target: str, folder: Path, source: Path) -> bool:
    """Whether `target` exists. Its path is relative to `folder`; without a path it means `source`."""
    path, _, anchor = unquote(target).partition("#")
    file = folder / path if path else source
    if anchor and file.suffix == ".md":
        return file.is_file() and anchor in anchors(file)
    return file.exists()


def links(markdown: str) -> Iterator[re.Match[str]]:
    prose = without(INLINE_CODE, without(FENCED_CODE, markdown))
    return (link for link in LINK.finditer(prose) if not URL.match(link[1]))


def broken_references(file: Path) -> Iterator[str]:
    text = file.read_text(encoding="utf-8", errors="replace")
    references = [(match, match[0], ROOT) for match in PAGE_PATH.finditer(without(URL, text))]
    if file.suffix == ".md":
        references += [(match, match[1], file.parent) for match in links(text)]
    for match, target, folder in references:
        if not resolves(target, folder, file):
            line = match.string.count("\n", 0, match.start()) + 1
            yield f"{file}:{line}: {target} leads nowhere"


def missing_released_paths() -> Iterator[str]:
    sections = [f"runbook.md#bbb{alert.lower()}" for alert in RELEASED_ALERTS.split()]
    for target in RELEASED_PAGES + sections:
        if not resolves(target, DOCS, DOCS):
            yield f"docs/{target} is missing, but a released version prints it"


def unlisted(index: Path, pages: set[Path]) -> Iterator[str]:
    listed = {(index.parent / link[1].partition("#")[0]).resolve() for link in links(index.read_text(encoding="utf-8"))}
    for page in sorted(pages - listed):
        yield f"{index.relative_to(ROOT)} does not list {page.relative_to(ROOT)}"


def main() -> None:
    # Git also lists a deleted file until the deletion is staged.
    files = [file for file in map(Path, sys.argv[1:]) if file.is_file()]
    decisions = set(DOCS.glob("adr/*.md"))
    problems = [
        *(problem for file in files for problem in broken_references(file)),
        *missing_released_paths(),
        *unlisted(DOCS / "README.md", set(DOCS.glob("*/*.md")) - decisions),
        *unlisted(DOCS / "internals/decisions.md", decisions),
    ]
    sys.exit("\n".join(dict.fromkeys(problems)) or None)


if __name__ == "__main__":
    main()
