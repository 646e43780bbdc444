# Simulates new seeds every night. CI runs the same seeds each time, so only this finds rarer failures.
name: Seeds

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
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
