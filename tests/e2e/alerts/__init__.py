"""The findings about machines, and the webhook, with real nodes whose waits are shortened."""

import pytest

from lab.complaints import BUCKET_FAILS, NODE_IS_LOST

pytestmark = [pytest.mark.release, pytest.mark.warns(f"{NODE_IS_LOST}|{BUCKET_FAILS}|Refused a node|Bucket folder disappeared")]
