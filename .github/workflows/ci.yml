# Checks each pull request and each commit on main. release.yml and seeds.yml call it for all steps.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:
    inputs:
      steps:
        description: The arguments of .ci/run
        type: string
        required: true

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}-${{ inputs.steps }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  run:
    name: .ci/run ${{ inputs.steps }}
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ inputs.steps && 180 || 90 }}
    # .ci/run installs Debian's packages as root, and some tests create namespaces and mount disks.
    # With --init, servers whose parent has ended do not remain as zombies.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
    env:
      # Before a release, not even the advisories may be skipped.
      NO_SKIPS: ${{ github.ref_type == 'tag' && '1' || '' }}
    steps:
      - uses: actions/checkout@v6
        with:
          # Earlier releases are built from the history.
          fetch-depth: 0
          persist-credentials: false
      # The checkout belongs to the runner's user, and git would refuse it to root.
      - run: git config --system --add safe.directory '*'
      # With it, .ci/run installs Node.js, Helm, Kubernetes and actionlint.
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - name: Cache the tools, the dependencies and the earlier releases
        uses: actions/cache@v5
        with:
          key: ci-${{ inputs.steps }}-${{ hashFiles('.ci/**', '**/Cargo.lock', 'Cargo.toml') }}
          path: |
            ~/.cache/raft-kv
            /usr/local/cargo/registry
      - name: Let the tests limit the memory of a process
        run: |
          mkdir /sys/fs/cgroup/job
          xargs -rn1 </sys/fs/cgroup/cgroup.procs >/sys/fs/cgroup/job/cgroup.procs || true
          echo +memory >/sys/fs/cgroup/cgroup.subtree_control
      - run: .ci/run ${{ inputs.steps }}

  build:
    name: Rust ${{ matrix.rust }} on ${{ matrix.runner }}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        include:
          - {runner: macos-15, rust: stable}
          - {runner: ubuntu-24.04, rust: "1.100"}
    env:
      RUSTUP_TOOLCHAIN: ${{ matrix.rust }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --no-self-update
      - run: cargo build --locked --workspace --all-targets
      - run: target/debug/kv-daemon --check
