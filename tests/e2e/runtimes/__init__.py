"""Each runtime of runtimes.toml compiles and tests a small program, outside the sandbox and in an action."""

import pytest

pytestmark = [
    pytest.mark.release,
    pytest.mark.together,
    pytest.mark.tools(
        "bun", "deno", "dotnet", "erlang", "haskell", "julia", "kotlin", "ocaml", "php", "qemu", "r", "ruby", "swift", "wasmtime"
    ),
]
