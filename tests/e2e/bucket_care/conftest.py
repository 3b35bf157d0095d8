# mypy: allow-untyped-decorators

import pytest


@pytest.fixture
def write_back() -> bool:
    """These tests expect a write in the bucket as soon as it is acknowledged."""
    return False
