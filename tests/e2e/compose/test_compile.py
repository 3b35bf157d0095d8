"""The whole Dockerfile, with its compile stage."""

import os
import tomllib
from pathlib import Path

from lab.loopback import CHECKOUT

from .shell import run


def test_the_image_builds_from_the_checkout() -> None:
    package = tomllib.loads((CHECKOUT / "Cargo.toml").read_text())["workspace"]["package"]
    crates = Path(os.environ.get("CARGO_HOME", Path.home() / ".cargo"), "registry")
    # The Dockerfile finds no other version of Rust than the workspace's.
    run(
        f"docker build --tag=rust:{package['rust-version']}-slim-bookworm --file=rust.Dockerfile"
        f' --build-context=toolchain="$(rustc --print=sysroot)" --build-context=crates="{crates}" .',
        Path(__file__).parent,
    )
    run("docker build --tag=compiled --build-arg=CARGO_PROFILE=dev .", CHECKOUT)
    assert run("docker run --rm --network=none compiled --version", CHECKOUT).startswith(f"buildbuildbuild {package['version']}")
