"""Bazel builds go on while nodes restart, are upgraded, or meet a fault of their machine.

BBB_ROUNDS=20 restarts each node 20 times. BBB_RETRIES=5 uses the default retries of Bazel. BBB_PROJECT=abseil builds the libraries of
abseil instead of sleeping actions, once `scripts/setup-clients abseil` has run.
"""

import pytest

pytestmark = [pytest.mark.release, pytest.mark.tools("bazel"), pytest.mark.warns("NODE_IS_LOST")]
