"""Bazel builds in a loop on three nodes and MinIO, while objects and files are deleted, a repair runs and a quota is reached."""

import pytest

from lab.complaints import BUCKET_FAILS, BUCKET_IS_DAMAGED

# A node whose marker was deleted seems to have another bucket, until it writes that again.
WARNINGS = f"{BUCKET_FAILS}|{BUCKET_IS_DAMAGED}|The bucket is full|Refused a node .* has another bucket"
pytestmark = [pytest.mark.release, pytest.mark.tools("bazel", "minio"), pytest.mark.warns(WARNINGS)]
