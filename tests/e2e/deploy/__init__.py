"""An operator's first month with `deploy`, on machines with real sshd and systemd, while Bazel builds."""

import pytest

pytestmark = [pytest.mark.release, pytest.mark.root, pytest.mark.tools("bazel", "minio", "machines", "proxies", "prometheus")]
