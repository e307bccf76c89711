# Runs all checks once a week.
name: full

on:
  schedule:
    - cron: "43 3 * * 6"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  full:
    runs-on: ubuntu-24.04
    timeout-minutes: 350
    steps:
      - uses: actions/checkout@v4
        with:
          # The earlier releases are built from the history.
          fetch-depth: 0

      - name: Restore the tools and the earlier releases
        uses: actions/cache@v4
        with:
          path: ~/.cache/knot-ci
          key: tools-full-${{ hashFiles('.ci/lib/*', '.ci/api/**', 'clients/typescript/package-lock.json') }}

      - uses: actions/setup-node@v4
        with:
          node-version: 26

      - run: .ci/hosted full

      - name: Keep the report, the pages and the scenarios of the search
        if: always()
        uses: actions/upload-artifact@v4
        with:
          name: chaos
          path: target/chaos
          if-no-files-found: ignore
          retention-days: 30
