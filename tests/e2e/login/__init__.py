"""`login` with an invitation to the cluster of `init`, at a terminal and with Bazel 7, 8 and 9."""

import pytest

pytestmark = [pytest.mark.release, pytest.mark.together, pytest.mark.tools("bazel", "bazel8", "rule-sets", "network")]
