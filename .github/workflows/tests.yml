name: tests

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  tests:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        shard: [1, 2, 3, 4, 5, 6] # the first also runs lint and types
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the tests of upgrades run earlier releases
          persist-credentials: false
      # The tests install the wheel on the latest Python, and run the last release on /usr/bin/python3.
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      # The path `tests` chooses both the short tier and the rest. sudo would reset PATH.
      - run: sudo --preserve-env=CI env "PATH=$PATH" ./tests/run.sh tests --shard=${{ matrix.shard }}/${{ strategy.job-total }}
      - if: failure() || cancelled()
        uses: actions/upload-artifact@v6
        with:
          name: failures-${{ matrix.shard }}-${{ github.run_attempt }}
          path: build/failures
          if-no-files-found: ignore # lint has failed
