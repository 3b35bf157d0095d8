"""Cluster membership, with real nodes on simulated hosts and a folder as their bucket."""

import pytest

pytestmark = [pytest.mark.tools("network"), pytest.mark.tap, pytest.mark.punctual]
