# Runs scripts/verify on the amd64 package of the calling workflow's artifact `release`. Each suite has a job of
# its own, because together they take longer than the six hours that GitHub allows one.
name: Verify

on: workflow_call

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      suites: ${{ steps.list.outputs.suites }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - id: list
        run: echo "suites=$(./scripts/verify --list=json)" >>"$GITHUB_OUTPUT"

  suite:
    needs: list
    runs-on: ${{ vars.VERIFY_RUNNER || 'ubuntu-24.04' }}
    timeout-minutes: 355
    strategy:
      fail-fast: false
      matrix:
        suite: ${{ fromJSON(needs.list.outputs.suites) }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
          # The upgrades build earlier releases.
          fetch-depth: 0
      - uses: mamba-org/setup-micromamba@v2
      - uses: actions/cache@v4
        with:
          path: |
            ~/.cache/clusterd/rocksdb
            ~/.cache/clusterd/releases
          key: verify-${{ matrix.suite }}-${{ hashFiles('Cargo.lock', 'scripts/build-rocksdb', 'scripts/lib/build-rocksdb/*', 'tests/harness/suite.sh') }}
      - uses: actions/download-artifact@v4
        with:
          name: release
          path: release
      - run: sudo --preserve-env env "PATH=$PATH" ./scripts/verify --package release/clusterd_*_amd64.deb "$SUITE"
        env:
          SUITE: ${{ matrix.suite }}
          VERIFY_WAIVE: ${{ vars.VERIFY_WAIVE }}
      - if: always()
        uses: actions/upload-artifact@v4
        with:
          name: log-${{ matrix.suite }}-${{ github.run_attempt }}
          path: ~/.cache/clusterd/verify/*/${{ matrix.suite }}.log
          include-hidden-files: true
