# Each ecosystem gets one pull request a month. Security updates do not wait for that schedule.
version: 2
updates:
  - package-ecosystem: cargo
    directories:
      - /
      - /tests/fencing/workers/rust
      - /tests/fuzz
    schedule:
      interval: monthly
    groups:
      cargo:
        patterns: ["*"]
        exclude-patterns: ["openraft*"]
      # A separate pull request, because each update needs the check that Cargo.toml describes.
      openraft:
        patterns: ["openraft*"]

  - package-ecosystem: pip
    directories:
      - /bindings/python
      - /packaging
      - /tests/bench
      - /tests/fencing
      - /tests/packaging
      - /tests/packaging/release
      - /tests/recipes
    schedule:
      interval: monthly
    groups:
      pip:
        patterns: ["*"]

  - package-ecosystem: npm
    directories:
      - /bindings/node
      - /bindings/node/tools
      - /examples/node
    schedule:
      interval: monthly
    groups:
      npm:
        patterns: ["*"]

  - package-ecosystem: gomod
    directories:
      - /bindings/go
      - /bindings/go/tests
      - /examples/fencing/go
      - /examples/go
      - /examples/go/otellock
      - /tests/bench/clients/go
      - /tests/fencing/workers/go
    schedule:
      interval: monthly
    groups:
      gomod:
        patterns: ["*"]

  - package-ecosystem: maven
    directories:
      - /bindings/java
      - /tests/bench/clients/java
      - /tests/fencing/workers
    schedule:
      interval: monthly
    groups:
      maven:
        patterns: ["*"]

  - package-ecosystem: github-actions
    directories:
      - /
      - /.github/actions/setup
      - /.github/actions/setup-publish
    schedule:
      interval: monthly
    groups:
      github-actions:
        patterns: ["*"]
