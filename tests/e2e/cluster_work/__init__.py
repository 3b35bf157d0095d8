"""Execution under faults: nodes on simulated hosts, with one bucket and a load balancer. No build and no action may fail."""

import pytest

pytestmark = [
    pytest.mark.tools("bazel", "garage", "network"),
    pytest.mark.tap,
    pytest.mark.punctual,
    pytest.mark.warns("NODE_IS_LOST", "open_port"),
]
