# mypy: allow-untyped-decorators

import pytest

from lab.buckets import Proxy


@pytest.fixture
def bucket(proxy: Proxy) -> Proxy:
    return proxy
