"""Which test runs which block. A test claims its blocks when its module is imported, so the lint needs to run nothing."""

import pytest

from lab.manual import Block, blocks

claimed: set[Block] = set()
release = pytest.mark.release


def runs(section: str, *names: str) -> pytest.MarkDecorator:
    """Passes the section's unmarked blocks to a test, as the arguments with these names. The test must take each of them."""
    found = [block for block in blocks(section) if not block.is_marked][: len(names)]
    if len(found) < len(names):
        raise LookupError(f"{section} has {len(found)} blocks without a mark, but a test runs {names}")
    claimed.update(found)
    return pytest.mark.parametrize(names, [found], ids=[section.rpartition("/")[2]])
