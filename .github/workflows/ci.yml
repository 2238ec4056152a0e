name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

# Both jobs run as root in Debian 12: the scripts install Debian's packages, and the programs then need no newer C library.
# The containers are privileged, since Docker's default profile forbids io_uring, and the test of the packages boots systemd.
jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      image: rust:1.100-bookworm
      options: --privileged --init --ulimit memlock=-1 --shm-size 2g --volume /mnt/tmp:/tmp
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-node@v5
        with:
          node-version: 26
      # For helm, mdBook, and newer toolchains than Debian's.
      - uses: mamba-org/setup-micromamba@v2
        with:
          environment-name: ci
          create-args: python=3.15 pip go=1.27 openjdk=25 maven
      - name: Prepare
        run: |
          chmod 1777 /tmp
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          rustup component add clippy rustfmt
      - run: micromamba run --name ci .ci/run

  packages:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      image: rust:1.100-bookworm
      options: --privileged --init --ulimit memlock=-1 --tmpfs /run --volume /mnt/tmp:/tmp
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      # For actionlint.
      - uses: actions/setup-go@v6
        with:
          go-version: stable
          cache: false
      - name: Prepare
        run: |
          chmod 1777 /tmp
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - name: Build and test the packages
        run: .ci/long packages
      - uses: actions/upload-artifact@v4
        with:
          name: packages
          path: target/packages/
          if-no-files-found: error
