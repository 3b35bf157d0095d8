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
          name: ${{ matrix.arch }}
          path: target/dist
          if-no-files-found: error

  draft:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@9c091bb21b7c1c1d1991bb908d89e4e9dddfe3e0 # v7.0.0
        with: {persist-credentials: false}
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with: {path: target/dist}
      - run: .github/draft-release "$GITHUB_REF_NAME" target/dist/amd64 target/dist/arm64
        env:
          GH_TOKEN: ${{ github.token }}

  # docs/internals/release.md says how to set this up. PyPI trusts the job's identity, so there is no secret.
  wheels:
    needs: draft
    if: vars.BBB_PUBLISH_WHEELS == 'true'
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    environment: pypi
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with: {path: artifacts}
      - run: mkdir dist && cp artifacts/*/*.whl dist
      - uses: pypa/gh-action-pypi-publish@ed0c53931b1dc9bd32cbe73a98c7f6766f8a527e # v1.13.0
