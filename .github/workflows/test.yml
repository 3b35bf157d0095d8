name: test
on:
  push:
    branches: [main]
  pull_request:
permissions:
  contents: read
concurrency:
  group: test-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  linux:
    strategy:
      fail-fast: false
      matrix:
        include:
          - {runner: ubuntu-24.04, parts: format lint deny manifests}
          - {runner: ubuntu-24.04, parts: unit integration clippy doctests reflinks servers}
          - {runner: ubuntu-24.04, parts: e2e}
          - {runner: ubuntu-24.04, parts: demo abseil}
          - {runner: ubuntu-24.04-arm, parts: nextest}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@9c091bb21b7c1c1d1991bb908d89e4e9dddfe3e0 # v7.0.0
        with: {persist-credentials: false}
      - uses: actions/cache@2c8a9bd7457de244a408f35966fab2fb45fda9c8 # v6.0.0
        with:
          key: ${{ matrix.runner }}-${{ matrix.parts }}-${{ hashFiles('Cargo.lock', 'Cargo.toml') }}
          # Without the programs, which are large and are linked again after each checkout.
          path: |
            target/registry
            target/debug/.fingerprint
            target/debug/build
            target/debug/deps/*.*
      - run: .github/in-debian scripts/test ${{ matrix.parts }}
      - if: failure() || cancelled()
        uses: ./.github/keep-logs
        with:
          name: logs-${{ strategy.job-index }}-${{ github.run_attempt }}

  macos:
    runs-on: macos-15
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@9c091bb21b7c1c1d1991bb908d89e4e9dddfe3e0 # v7.0.0
        with: {persist-credentials: false}
      - run: cargo run --locked -p bbb-portable --bin=bbb -- worker --self_test
