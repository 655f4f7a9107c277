# Publishes the Go module when a maintainer publishes the draft release. Its tag can never be
# replaced, because module proxies and go.sum files record the contents.
name: Go tag

on:
  release:
    types: [published]

permissions:
  contents: write

defaults:
  run:
    shell: bash

jobs:
  tag:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v7
      # The release workflow has checked this, unless the release was made by hand.
      - run: packaging/check-placeholders
      - run: gh release download "$GITHUB_REF_NAME" --pattern 'fairlock-go-*.tar.gz' --pattern SHA256SUMS
        env:
          GH_TOKEN: ${{ github.token }}
      - run: sha256sum --check --ignore-missing SHA256SUMS
      - run: |
          git config user.name 'github-actions[bot]'
          git config user.email '41898282+github-actions[bot]@users.noreply.github.com'
          packaging/tag-go-module "fairlock-go-${GITHUB_REF_NAME#v}.tar.gz"
          git push origin "refs/tags/bindings/go/$GITHUB_REF_NAME"
