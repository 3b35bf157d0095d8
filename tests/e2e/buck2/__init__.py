"""The `buck2` on the PATH, with its prelude, builds on the reference cluster what it builds locally."""

import pytest

pytestmark = [
    pytest.mark.release,
    pytest.mark.together,
    pytest.mark.program("buck2"),
    pytest.mark.tools("minio", "proxies", "prometheus", "registry", "network"),
    pytest.mark.warns("NODE_IS_LOST"),
]
