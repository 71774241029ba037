# Runs scripts from .ci in the environment that they expect: Debian 12, as root. The other workflows call this one.
name: Script

on:
  workflow_call:
    inputs:
      commands:
        description: Shell commands, run in the repository's root.
        type: string
        required: true
      timeout-minutes:
        type: number
        required: true
      runner:
        description: The label of the machine that runs the container.
        type: string
        default: ubuntu-24.04
      cache:
        description: The name of a cache for compiled dependencies. Without one, the build starts clean.
        type: string
        default: ""
      upload:
        description: Paths to keep with a successful run.
        type: string
        default: ""
      upload-name:
        description: The name under which those paths are kept. Each job of a workflow needs its own.
        type: string
        default: artifact
      upload-on-failure:
        description: Paths to keep with a failed run, if they exist. Only one job of a workflow may set this.
        type: string
        default: ""

permissions:
  contents: read

jobs:
  run:
    runs-on: ${{ inputs.runner }}
    timeout-minutes: ${{ inputs.timeout-minutes }}
    container:
      image: rust:1.95-bookworm
      # The tests need io_uring, cgroups, network namespaces and loop devices, and an init process that reaps orphans.
      # The container's own cgroup has processes, so it cannot give its children a CPU controller.
      options: --privileged --cgroupns host --init --volume /dev:/dev --ulimit memlock=-1 --ulimit nofile=65536
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
          # .ci/upgrade builds an earlier commit.
          fetch-depth: 0
      - uses: actions/setup-node@v7
        with:
          node-version: 20
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - name: Install the tools that all scripts expect
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          rustup component add clippy rustfmt
          .ci/setup base
      - if: inputs.cache != ''
        uses: Swatinem/rust-cache@v2
        with:
          shared-key: ${{ inputs.cache }}
          save-if: ${{ github.ref == 'refs/heads/main' }}
      - name: Run
        env:
          COMMANDS: ${{ inputs.commands }}
        run: bash -euo pipefail -c "$COMMANDS"
      - if: inputs.upload != ''
        uses: actions/upload-artifact@v7
        with:
          name: ${{ inputs.upload-name }}
          path: ${{ inputs.upload }}
          if-no-files-found: error
      - if: failure() && inputs.upload-on-failure != ''
        uses: actions/upload-artifact@v7
        with:
          name: failure
          path: ${{ inputs.upload-on-failure }}
          if-no-files-found: ignore
