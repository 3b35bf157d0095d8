"""Nodes without any setting for access serve their own machines and the holders of tokens, and nobody else."""

import pytest

pytestmark = [pytest.mark.tools("network"), pytest.mark.tap, pytest.mark.punctual]
