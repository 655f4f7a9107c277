name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

defaults:
  run:
    shell: bash

jobs:
  linux:
    name: ${{ matrix.suites }}
    runs-on: ubuntu-26.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        include:
          - suites: standard
          - suites: style docs busy simulation admin
          - suites: packages sources variants
          # Network namespaces and the image tests need root.
          - suites: processes load chaos deployment fencing
            root: true
    steps:
      - uses: actions/checkout@v7
        with: { persist-credentials: false }
      - uses: ./.github/actions/setup
        with:
          cache-key: ${{ matrix.suites }}
      - uses: mamba-org/setup-micromamba@v3
      - uses: taiki-e/install-action@nextest
      - name: Remove the runner's MySQL, which conflicts with MariaDB
        if: contains(matrix.suites, 'fencing')
        run: sudo apt-get purge --yes 'mysql-*' && sudo rm -rf /var/lib/mysql
      - if: ${{ !matrix.root }}
        run: tests/run --strict --install ${{ matrix.suites }}
      - if: ${{ matrix.root }}
        run: sudo --preserve-env=CI,JAVA_HOME env "HOME=$HOME" "PATH=$PATH" tests/run --strict --install ${{ matrix.suites }}
      # The upload and the cache run without root.
      - if: ${{ !cancelled() && matrix.root }}
        run: sudo chown -R "$USER" target ~/.cargo
      - if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: logs-${{ strategy.job-index }}
          path: target/test-logs

  free-threaded:
    runs-on: ubuntu-26.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with: { persist-credentials: false }
      # First, so that the ordinary Python becomes the default.
      - uses: actions/setup-python@v7
        with: { python-version: 3.15t }
      - uses: ./.github/actions/setup
        with:
          cache-key: free-threaded
      - run: tests/packaging/release/run free-threaded

  packages:
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        runner: [macos-26, windows-2025, ubuntu-26.04-arm]
    steps:
      - uses: actions/checkout@v7
        with: { persist-credentials: false }
      - uses: ./.github/actions/setup
        with:
          cache-key: ${{ matrix.runner }}
      - run: tests/packaging/release/run artifacts
        env:
          FAIRLOCK_PROFILE: dev
