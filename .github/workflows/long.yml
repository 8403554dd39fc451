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
      - run: make test-long MINUTES=180
