# Builds and signs the release of a version tag, verifies it, and uploads it as a draft.
# docs/internals/releases.md lists the settings.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 330
    # The environment holds the signing key, and can require an approval.
    environment: release
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
      - run: ./scripts/audit
      - run: ./scripts/release build "$GITHUB_REF_NAME"
        env:
          CLUSTERD_SECRET_KEY: ${{ secrets.CLUSTERD_SECRET_KEY }}
          CLUSTERD_PUBLIC_KEY: ${{ vars.CLUSTERD_PUBLIC_KEY }}
          CLUSTERD_RELEASE_URL: ${{ github.server_url }}/${{ github.repository }}/releases/download/${{ github.ref_name }}
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: release
          retention-days: 7

  verify:
    needs: build
    uses: ./.github/workflows/verify.yml

  upload:
    needs: verify
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          name: release
          path: release
      - run: ./scripts/release upload "$GITHUB_REF_NAME"
        env:
          GH_TOKEN: ${{ github.token }}
