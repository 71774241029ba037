# Builds and checks a release's files on each architecture, and keeps them with the run. It publishes nothing.
name: Artifacts

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  x86_64:
    uses: ./.github/workflows/script.yml
    with:
      commands: |
        .ci/artifacts
        .ci/release target/dist/lockstep
      timeout-minutes: 90
      upload: target/artifacts
      upload-name: x86_64

  # Omits the files and the checks that do not depend on the architecture.
  aarch64:
    uses: ./.github/workflows/script.yml
    with:
      runner: ubuntu-24.04-arm
      commands: |
        .ci/artifacts --native-only
        .ci/release target/dist/lockstep deb readme
      timeout-minutes: 90
      upload: target/artifacts
      upload-name: aarch64
