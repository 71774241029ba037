# The slow tests.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  nightly:
    uses: ./.github/workflows/script.yml
    with:
      commands: bash .ci/nightly --except long-run properties latency epoll load coverage-marks
      cache: nightly
      timeout-minutes: 300
      upload-on-failure: |
        target/linearizability/run/test_history*/history-*
        target/linearizability/run/test_history*/*.log

  # These steps share a build that no other step uses.
  workspace:
    uses: ./.github/workflows/script.yml
    with:
      commands: bash .ci/nightly properties latency epoll load coverage-marks
      cache: workspace
      timeout-minutes: 90

  long-run:
    uses: ./.github/workflows/script.yml
    with:
      commands: bash .ci/nightly long-run
      cache: long-run
      timeout-minutes: 150

  advisories:
    uses: ./.github/workflows/script.yml
    with:
      commands: .ci/advisories
      timeout-minutes: 15

  unprivileged:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: ulimit -n 1024 && cargo test --workspace --locked
