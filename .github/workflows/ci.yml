name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.head_ref || github.sha }}
  cancel-in-progress: true

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v6.0.2
        with:
          fetch-depth: 0 # the demo meters the history
          persist-credentials: false
      - uses: actions/setup-python@v6.2.0
        with:
          python-version: "3.15"
      - uses: actions/setup-node@v6.2.0
        with:
          node-version: "26"
      - run: make ci

  macos:
    runs-on: macos-15 # Apple silicon
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6.0.2
        with:
          fetch-depth: 0 # the demo meters the history
          persist-credentials: false
      - uses: actions/setup-python@v6.2.0
        with:
          python-version: "3.15"
      - run: make demo test
