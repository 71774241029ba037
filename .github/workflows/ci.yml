# The checks that every change must pass.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  workspace:
    uses: ./.github/workflows/script.yml
    with:
      commands: bash .ci/run
      cache: workspace
      timeout-minutes: 60

  clients:
    strategy:
      fail-fast: false
      matrix:
        language: [go, java, node, python]
    uses: ./.github/workflows/script.yml
    with:
      commands: cargo build --locked -p lockstep && .ci/${{ matrix.language }} target/debug/lockstep
      cache: clients
      timeout-minutes: 45
