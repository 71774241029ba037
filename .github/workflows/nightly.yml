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
      commands: bash .ci/nightly
      timeout-minutes: 300
