# mypy: allow-untyped-decorators

import pytest


@pytest.fixture(params=[pytest.param(True, id="write_back"), pytest.param(False, id="write_through", marks=pytest.mark.release)])
def write_back(request: pytest.FixtureRequest) -> bool:
    return bool(request.param)
