"""Bazel builds in a loop on three nodes and MinIO, while objects and files are deleted, a repair runs and a quota is reached."""

import pytest

# A node whose marker was deleted seems to have another bucket, until it writes that again.
pytestmark = [
    pytest.mark.release,
    pytest.mark.tools("bazel", "minio"),
    pytest.mark.warns("BUCKET_FAILS", "BUCKET_IS_DAMAGED", "bucket_full", "packs_evicted", "files_deleted", "foreign_node", "node_refused"),
]
