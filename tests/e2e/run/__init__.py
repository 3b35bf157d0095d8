"""The subcommand `run`: what a runner holds, who gets it, and what it costs."""

import pytest

pytestmark = [pytest.mark.tools("network"), pytest.mark.timeout(900)]
