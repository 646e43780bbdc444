# Runs new seeds every night, in the simulator and on real processes. CI runs the same seeds each time, so only this finds rarer failures.
# It also runs all steps of CI.
name: Seeds

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  ci:
    uses: ./.github/workflows/ci.yml
    with:
      steps: all

  simulate:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      # The first seed follows from the time. The run ends after an hour, long before the last seed.
      - run: cargo sim --seeds 1000000 --seconds 3600
      # A plan replays its failure also after the generator has changed: cargo sim --plan FILE
      - if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: failed-plans
          path: target/sim

  nemesis:
    runs-on: ubuntu-24.04
    timeout-minutes: 100
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
          # The last release is built from the history.
          fetch-depth: 0
      - run: .ci/rolling-upgrade --install && cargo build --workspace --bin kv --bin kv-daemon --example nemesis
      # As root, so that it can cut the power of loop devices.
      - run: >-
          sudo target/debug/examples/nemesis --minutes 60 --daemon target/debug/kv-daemon --kv target/debug/kv
          --previous ~/.cache/raft-kv/releases/"$(head -c 8 .ci/releases)"/kv-daemon
      # The files belong to root and some are private, and an artifact allows only some characters in names.
      - if: failure()
        run: sudo tar -czf failed-round.tar.gz -C target nemesis && sudo chown "$USER" failed-round.tar.gz
      - if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: failed-round
          path: failed-round.tar.gz
