"""Bazel builds in a loop on three nodes and MinIO, while objects and files are deleted, a repair runs and a quota is reached."""

import pytest

from lab.complaints import BUCKET_IS_DAMAGED

pytestmark = [pytest.mark.release, pytest.mark.tools("bazel", "minio"), pytest.mark.warns(BUCKET_IS_DAMAGED)]
