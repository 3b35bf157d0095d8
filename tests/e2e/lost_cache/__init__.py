"""Bazel with the lines of `init` and `setup bazel`, TLS and a token, while the node goes away."""

import pytest

pytestmark = [pytest.mark.release, pytest.mark.together, pytest.mark.tools("bazel", "rule-sets", "network")]
