"""The cluster of `init` keeps what it has acknowledged, and every node serves it."""

import pytest

from lab.complaints import BUCKET_FAILS, NODE_IS_LOST

pytestmark = [pytest.mark.punctual, pytest.mark.warns(NODE_IS_LOST), pytest.mark.warns(BUCKET_FAILS)]
