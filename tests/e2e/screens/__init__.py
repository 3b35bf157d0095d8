"""What the web UI says in Chromium is true, on the cluster of `init` with two nodes. Each test leaves screenshots in its folder."""

import pytest

pytestmark = [pytest.mark.release, pytest.mark.tools("browser", "network"), pytest.mark.timeout(900)]
