"""What an action's Docker daemon can pull, and which results are cached. BBB_DOCKER_ROOT names a folder with another Docker."""

import pytest

pytestmark = [pytest.mark.release, pytest.mark.together, pytest.mark.root, pytest.mark.tools("docker-image", "network")]
