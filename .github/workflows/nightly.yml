# Packages main as a release would, and runs the slow suites on it.
name: Nightly

on:
  schedule:
    - cron: "43 1 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency: nightly

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
      - run: ./scripts/package --pgo --output release amd64
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: release
          retention-days: 7

  verify:
    needs: build
    uses: ./.github/workflows/verify.yml
