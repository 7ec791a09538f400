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
      # The path chooses both the short tier and the rest.
      - run: sudo --preserve-env=CI ./tests/run.sh tests --shard=${{ matrix.shard }}/${{ strategy.job-total }}
      - if: failure() || cancelled()
        uses: actions/upload-artifact@v6
        with:
          name: failures-${{ matrix.shard }}-${{ github.run_attempt }}
          path: build/failures
          if-no-files-found: ignore # lint has failed
