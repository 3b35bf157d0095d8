"""The findings about machines, and the webhook, with real nodes whose waits are shortened."""

import pytest

pytestmark = [pytest.mark.release, pytest.mark.warns("NODE_IS_LOST", "BUCKET_FAILS", "NODE_IS_FOREIGN", "bucket_folder_gone")]
