"""A proxy injects faults of the bucket. No wrong byte may be served, no acknowledged write lost, and no build may fail needlessly."""

import pytest

pytestmark = [pytest.mark.release, pytest.mark.tools("bazel", "garage"), pytest.mark.warns("BUCKET_FAILS")]
