"""The cluster of `init` keeps what it has acknowledged, and every node serves it."""

import pytest

pytestmark = [pytest.mark.punctual, pytest.mark.warns("NODE_IS_LOST", "BUCKET_FAILS")]
