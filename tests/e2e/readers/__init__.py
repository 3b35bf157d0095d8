"""Each reader of the web UI gets only what is theirs, on the cluster of `init` with two nodes."""

import pytest

pytestmark = [
    pytest.mark.release,
    pytest.mark.together,
    pytest.mark.tools("bazel", "browser"),
    pytest.mark.timeout(1200),
    pytest.mark.warns("NODE_IS_LOST", "BUCKET_FAILS", "bucket_folder_gone"),
]
