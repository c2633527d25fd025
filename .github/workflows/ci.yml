name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    # The scripts install Debian's packages as root, and the tests create namespaces.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v5
        with:
          # The upgrade tests build earlier releases.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/prepare
      - uses: actions/setup-go@v6
        with:
          go-version: "1.27"
          cache: false
      - uses: actions/setup-node@v5
        with:
          node-version: 26
      - run: |
          micromamba create -q -y -p /opt/java --override-channels -c conda-forge openjdk=25 maven=3.10 cmake=4.4
          echo /opt/java/bin >>"$GITHUB_PATH"
      - run: rustup component add clippy rustfmt
      - run: bash .ci/run
      - run: bash .ci/release lint
        if: ${{ !cancelled() }}
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: logs
          path: target/ci/*.log
