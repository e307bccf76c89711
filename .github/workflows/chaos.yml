# Searches for bugs each night, and continues from the runs that the last night has kept.
name: chaos

on:
  schedule:
    - cron: "17 1 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  chaos:
    runs-on: ubuntu-24.04
    timeout-minutes: 200
    steps:
      - uses: actions/checkout@v4

      - name: Restore the kept runs
        uses: actions/cache/restore@v4
        with:
          path: target/chaos-kept
          key: chaos-${{ github.run_id }}-${{ github.run_attempt }}
          restore-keys: chaos-

      - run: .ci/hosted chaos

      - name: Save the kept runs, after a failure too
        if: always()
        uses: actions/cache/save@v4
        with:
          path: target/chaos-kept
          key: chaos-${{ github.run_id }}-${{ github.run_attempt }}

      - name: Keep the report, the pages and the scenarios of the search
        if: always()
        uses: actions/upload-artifact@v4
        with:
          name: chaos
          path: target/chaos
          if-no-files-found: ignore
          retention-days: 30
