"""Execution under faults: nodes on simulated hosts, with one bucket and a load balancer. No build and no action may fail."""

import pytest

from lab.complaints import NODE_IS_LOST, OPEN_PORT

pytestmark = [
    pytest.mark.tools("bazel", "garage", "network"),
    pytest.mark.tap,
    pytest.mark.punctual,
    pytest.mark.warns(f"{NODE_IS_LOST}|{OPEN_PORT}"),
]
