name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: write

jobs:
  release:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v6.0.2
        with:
          persist-credentials: false
      - run: make release TAG="$GITHUB_REF_NAME"
        env:
          GH_TOKEN: ${{ github.token }}

  # The wheel for macOS is compiled on Linux. Publish the draft only after it has run here.
  macos:
    needs: release
    runs-on: macos-15 # Apple silicon
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v6.0.2
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6.2.0
        with:
          python-version: "3.15"
      - run: make try-release TAG="$GITHUB_REF_NAME"
        env:
          GH_TOKEN: ${{ github.token }}
