# Keeps the files as an artifact of the run. It creates no release, and pushes to no registry.
name: Release files

on: workflow_dispatch

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    # The script installs Debian's packages as root, and the tests create namespaces and a virtual machine.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/prepare
      - run: rustup target add aarch64-unknown-linux-gnu
      - run: bash .ci/release
      - uses: actions/upload-artifact@v4
        with:
          name: release-files
          path: target/release-files
          if-no-files-found: error
          retention-days: 7
