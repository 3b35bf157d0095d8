"""Runs docs/start/compose.md as it is printed, with a Docker daemon of its own and stand-ins for the public images.

test_page.py puts the binary under test in place of the Dockerfile's first stage, and test_compile.py runs that stage.
"""

import pytest

pytestmark = [
    pytest.mark.release,
    pytest.mark.together,
    pytest.mark.root,
    pytest.mark.tools("compose", "bazel", "garage", "network", "registry", "docker-image", "gcc-image", "rule-sets"),
]
