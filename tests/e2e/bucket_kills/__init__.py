"""Nodes are killed at random moments. Every acknowledged write must be in the bucket, or with --write_back get there."""

import pytest

pytestmark = [pytest.mark.release, pytest.mark.tools("bazel", "garage")]
