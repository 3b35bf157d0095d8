"""Runs the code blocks of the manual as they are printed. `lab.manual` finds them.

A test names its blocks with `@runs`, prepares what the page presumes, runs them, and checks what the page promises.
A test with `@release` runs only in the release tier.

| module | job |
|---|---|
| `claims`, `lint` | which test runs which block; the check of `scripts/lint` that no block is left out |
| `machine`, `job` | the reader's machine, and a script that runs on it |
| `output` | compare output with a printed sample |
| `validation` | check our flags, settings and policy keys in a block without running it |
| `log_name` | a client that tells the name of a live log |
| `conftest` | fixtures |
"""

import pytest

pytestmark = [pytest.mark.together, pytest.mark.tools("bazel", "minio", "network")]
