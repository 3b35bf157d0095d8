"""A proxy injects faults of the bucket. No wrong byte may be served, no acknowledged write lost, and no build may fail needlessly."""

import pytest

from lab.complaints import BUCKET_FAILS

pytestmark = [pytest.mark.release, pytest.mark.tools("bazel", "garage"), pytest.mark.warns(BUCKET_FAILS)]
