"""Compares the toolchain of `setup bazel --image` with the local one. The image has this machine's /usr, so the compilers are equal."""

import pytest

pytestmark = [pytest.mark.release, pytest.mark.together, pytest.mark.tools("rule-sets", "registry", "llvm")]
