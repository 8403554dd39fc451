name: Long run

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  long:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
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
      - run: make test-long MINUTES=180
