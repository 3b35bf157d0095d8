"""Bazel builds on the cluster of docs/how-to/production.md while a disk hangs, a link is cut or the bucket fails."""

import pytest

pytestmark = [
    pytest.mark.release,
    pytest.mark.together,
    pytest.mark.root,
    pytest.mark.tools("bazel", "minio", "proxies", "prometheus", "network"),
    pytest.mark.warns("BUCKET_FAILS", "NODE_IS_LOST", "DISK_IS_FULL", "WORKER_FAILS", "disk_hangs", "disk_failing"),
]
