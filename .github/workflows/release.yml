name: release
on:
  push:
    tags: ["v[0-9]*", "[0-9]*"]
permissions:
  contents: read

jobs:
  # Without a cache, so that no other run can change what is released.
  build:
    strategy:
      matrix:
        include:
          - {runner: ubuntu-24.04, arch: amd64}
          - {runner: ubuntu-24.04-arm, arch: arm64}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@9c091bb21b7c1c1d1991bb908d89e4e9dddfe3e0 # v7.0.0
        with: {persist-credentials: false}
      - run: .github/in-debian scripts/release --tag="$GITHUB_REF_NAME" --out=target/dist ${{ matrix.arch }}
        env:
          BBB_MAINTAINER: ${{ vars.BBB_MAINTAINER }}
      - uses: actions/upload-artifact@043fb46d1a93c77aae656e7c1c64a875d1fc6a0a # v7.0.1
        with:
          name: release-${{ matrix.arch }}
          path: target/dist
          if-no-files-found: error
      - name: Make the cluster for the Mac
        if: matrix.arch == 'amd64'
        run: |
          tar -xf target/dist/*-linux-amd64.tar.gz -C target
          .github/in-debian tests/packages/make-guest target/buildbuildbuild-*-linux-amd64/buildbuildbuild target/guest
      - if: matrix.arch == 'amd64'
        uses: actions/upload-artifact@043fb46d1a93c77aae656e7c1c64a875d1fc6a0a # v7.0.1
        with:
          name: guest
          path: target/guest
          if-no-files-found: error
          retention-days: 7

  # One Mac with Arm builds both programs, and runs the one for Intel with Rosetta.
  macos:
    needs: build
    runs-on: macos-15
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@9c091bb21b7c1c1d1991bb908d89e4e9dddfe3e0 # v7.0.0
        with: {persist-credentials: false}
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with: {name: guest, path: target/guest}
      - run: brew install bash coreutils gnu-tar qemu
      - name: Build with the version of Rust that the Linux jobs have
        run: |
          RUSTUP_TOOLCHAIN=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
          export RUSTUP_TOOLCHAIN
          rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile=minimal --no-self-update
          PATH=$(brew --prefix coreutils)/libexec/gnubin:$(brew --prefix gnu-tar)/libexec/gnubin:$(brew --prefix)/bin:$PATH \
            scripts/release-macos target/dist
      - name: Use the wheel for Arm and the tarball for Intel
        run: |
          python3 -m venv target/wheel
          target/wheel/bin/pip install --no-index --find-links=target/dist buildbuildbuild-client
          tar -xf target/dist/*-macos-amd64.tar.gz -C target
          tests/packages/client.py target/guest target/wheel/bin/bbb target/*-macos-amd64/bbb
      - uses: actions/upload-artifact@043fb46d1a93c77aae656e7c1c64a875d1fc6a0a # v7.0.1
        with:
          name: release-macos
          path: target/dist
          if-no-files-found: error

  draft:
    needs: [build, macos]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@9c091bb21b7c1c1d1991bb908d89e4e9dddfe3e0 # v7.0.0
        with: {persist-credentials: false}
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with: {pattern: release-*, path: target/dist}
      - run: .github/draft-release "$GITHUB_REF_NAME" target/dist/release-{amd64,arm64,macos}
        env:
          GH_TOKEN: ${{ github.token }}

  # docs/internals/release.md says how to set this up. PyPI trusts the job's identity, so there is no secret.
  wheels:
    needs: draft
    if: vars.BBB_PUBLISH_WHEELS == 'true'
    strategy:
      fail-fast: false
      # PyPI allows only one pending publisher for a repository, a workflow and an environment.
      matrix:
        include:
          - {environment: pypi, wheel: buildbuildbuild}
          - {environment: pypi-client, wheel: buildbuildbuild_client}
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    environment: ${{ matrix.environment }}
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with: {pattern: release-*, path: artifacts}
      - run: mkdir dist && cp artifacts/*/${{ matrix.wheel }}-*.whl dist
      - uses: pypa/gh-action-pypi-publish@ed0c53931b1dc9bd32cbe73a98c7f6766f8a527e # v1.13.0
