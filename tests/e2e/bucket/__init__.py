"""Nodes on an S3 bucket: errors at the start, sharing between nodes, recovery after a lost disk, and the number of requests."""

import pytest

pytestmark = [pytest.mark.release, pytest.mark.tools("bazel", "garage", "minio", "moto")]
