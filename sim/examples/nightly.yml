# A GitHub Actions workflow that simulates your scenario every night with new seeds.
#
# 1. Copy this file to .github/workflows/knot-sim.yml in your repository.
# 2. Commit your scenario, and set SCENARIO to its path. `knot-sim scenario brief-outage` prints one to start from.
# 3. Set the repository variables KNOT_GIT_URL and KNOT_GIT_REV to knot's repository and the commit that you deploy.
#    A seed replays only with the commit that ran it.
name: knot-sim

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

env:
  SCENARIO: mine.toml
  MINUTES: 30

jobs:
  campaign:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4

      # Needs Rust 1.100 or later. Remove --no-default-features to run whole servers with --level 2.
      - name: Install knot-sim
        env:
          KNOT_GIT_URL: ${{ vars.KNOT_GIT_URL }}
          KNOT_GIT_REV: ${{ vars.KNOT_GIT_REV }}
        run: cargo install --locked --no-default-features --git "$KNOT_GIT_URL" --rev "$KNOT_GIT_REV" knot-sim

      # Each run of the workflow starts at a seed of its own.
      - name: Run the campaign
        run: >-
          knot-sim run --scenario "$SCENARIO" --minutes "$MINUTES" --seeds "$((GITHUB_RUN_NUMBER * 10000000)).."
          --out knot-sim-results --junit knot-sim-results/junit.xml

      - name: Keep the report and the failure pages
        if: always()
        uses: actions/upload-artifact@v4
        with:
          name: knot-sim-results
          path: knot-sim-results
          retention-days: 30
