"""The shared cache of three nodes on Garage. Every node serves every write, and the bucket rarely sends a blob twice."""

import pytest

pytestmark = [pytest.mark.tools("bazel", "garage"), pytest.mark.punctual, pytest.mark.warns("NODE_IS_LOST")]
