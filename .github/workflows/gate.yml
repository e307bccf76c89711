# Runs the gate on each push and pull request.
name: gate

on:
  push:
    branches: ["**"]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

jobs:
  gate:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
        with:
          # The earlier releases are built from the history.
          fetch-depth: 0

      - name: Restore the tools and the earlier releases
        uses: actions/cache@v4
        with:
          path: ~/.cache/knot-ci
          key: tools-gate-${{ hashFiles('.ci/lib/*', '.ci/api/**', 'clients/typescript/package-lock.json') }}

      - uses: actions/setup-node@v4
        with:
          node-version: 26

      - run: .ci/hosted gate

      - name: Keep the report, the pages and the scenarios of the search
        if: always()
        uses: actions/upload-artifact@v4
        with:
          name: chaos
          path: target/chaos
          if-no-files-found: ignore
          retention-days: 30
