name: weekly
on:
  schedule:
    - cron: "23 2 * * 1"
  workflow_dispatch:
permissions:
  contents: read

jobs:
  linux:
    strategy:
      fail-fast: false
      # The release tier is split, because GitHub ends a job after six hours.
      matrix:
        include:
          - {parts: advisories}
          - {parts: seeds moto emulators fuzz}
          - {parts: macos packages autoscale kernels}
          - {parts: old_suites upgrade}
          - {parts: e2e_long}
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@9c091bb21b7c1c1d1991bb908d89e4e9dddfe3e0 # v7.0.0
        # Upgrades start from earlier commits.
        with: {persist-credentials: false, fetch-depth: 0}
      - run: .github/in-debian scripts/test ${{ matrix.parts }}
      - if: failure() || cancelled()
        uses: ./.github/keep-logs
        with:
          name: logs-${{ strategy.job-index }}-${{ github.run_attempt }}
