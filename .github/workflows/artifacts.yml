# Builds and checks a release's files, and keeps them with the run. It publishes nothing.
name: Artifacts

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  artifacts:
    uses: ./.github/workflows/script.yml
    with:
      commands: |
        .ci/artifacts
        .ci/release target/dist/lockstep
      timeout-minutes: 90
      upload: target/artifacts
