# Makes the files of a release for each tag, and attaches them to a draft that a maintainer publishes.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    strategy:
      matrix:
        include:
          - {target: linux-amd64, runner: ubuntu-24.04}
          - {target: linux-arm64, runner: ubuntu-24.04}
          - {target: macos-arm64, runner: macos-15}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v4

      - run: .ci/hosted build "$TARGET" --tag "$GITHUB_REF_NAME"
        env:
          TARGET: ${{ matrix.target }}

      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.target }}
          path: target/binaries/${{ matrix.target }}
          if-no-files-found: error

  pack:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4

      # Each artifact gets a folder of its name.
      - uses: actions/download-artifact@v4
        with:
          path: target/binaries

      - run: .ci/hosted pack --tag "$GITHUB_REF_NAME"

      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "See CHANGELOG.md." target/release-files/*
        env:
          GH_TOKEN: ${{ github.token }}
