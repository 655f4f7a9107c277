# Builds and tests the artifacts, and attaches them to a draft release. Uploads nothing to package
# registries.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  target:
    name: ${{ matrix.target }}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        include:
          - { target: x86_64-unknown-linux-gnu, runner: ubuntu-24.04 }
          - { target: x86_64-unknown-linux-musl, runner: ubuntu-24.04 }
          - { target: aarch64-unknown-linux-gnu, runner: ubuntu-24.04-arm }
          - { target: aarch64-unknown-linux-musl, runner: ubuntu-24.04-arm }
          - { target: x86_64-apple-darwin, runner: macos-15-intel }
          - { target: aarch64-apple-darwin, runner: macos-15 }
          - { target: x86_64-pc-windows-msvc, runner: windows-2025 }
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/setup
      - run: rustup target add ${{ matrix.target }}
      - run: rustup component add llvm-tools
        if: runner.os == 'Linux'
      - run: packaging/build --target ${{ matrix.target }} ${{ runner.os == 'Linux' && '--pgo' || '' }} server c npm wheel wheel-ft jni
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.target }}
          path: |
            dist/*fairlock*
            dist/jni
      - run: packaging/build jar go universal
      # The runners cannot load musl libraries, but they can run the static server.
      - run: tests/packaging/release/run artifacts -k "$TESTS"
        env:
          FAIRLOCK_DIST: dist
          TESTS: ${{ endsWith(matrix.target, 'musl') && 'test_server or test_licenses' || '' }}

  draft:
    needs: target
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - uses: actions/download-artifact@v4
        with:
          path: dist
          merge-multiple: true
      - run: packaging/build-docs target/book && tar -czf dist/fairlock-book.tar.gz -C target book
      # The jar gets the libraries of all targets.
      - run: packaging/build jar go universal && rm -r dist/jni
      - if: github.ref_type == 'tag'
        run: |
          test -e "dist/fairlock-${GITHUB_REF_NAME#v}.crate"
          gh release create "$GITHUB_REF_NAME" --draft --notes-file CHANGELOG.md dist/*
        env:
          GH_TOKEN: ${{ github.token }}
      # `go get` runs no build step, so the module's tag is on a commit that adds the generated code.
      - if: github.ref_type == 'tag'
        run: |
          cp -R target/go/module/. bindings/go
          git add --force bindings/go
          git -c user.name=fairlock -c user.email=release@fairlock.example \
            commit --message "go: add the generated code of $GITHUB_REF_NAME"
          gh auth setup-git
          git push origin "HEAD:refs/tags/bindings/go/$GITHUB_REF_NAME"
        env:
          GH_TOKEN: ${{ github.token }}
