name: Set up
description: Installs Rust, Python, Node.js, Go and Java

inputs:
  cache-key:
    description: Caches compiled dependencies under this key, if given

runs:
  using: composite
  steps:
    # Ubuntu forbids unprivileged user namespaces, which the Java and release tests use.
    - if: runner.os == 'Linux'
      shell: bash
      run: sudo sysctl --ignore kernel.apparmor_restrict_unprivileged_userns=0
    - shell: bash
      run: |
        rustup toolchain install 1.95.0 --profile minimal --component clippy,rustfmt \
          --target wasm32-unknown-unknown --no-self-update
        rustup default 1.95.0
    - uses: actions/setup-python@v7
      with:
        # The last version is the default.
        python-version: |
          3.14t
          3.11
    - uses: actions/setup-node@v7
      with:
        # The oldest supported version. The nightly suites also test the newest.
        node-version: 20
    - uses: actions/setup-go@v7
      with:
        go-version-file: bindings/go/go.mod
        cache: false
    - uses: actions/setup-java@v6
      with:
        distribution: temurin
        # The last version is the default.
        java-version: |
          25
          17
    - shell: bash
      run: echo "FAIRLOCK_RECENT_JDK=${JAVA_HOME_25_X64:-$JAVA_HOME_25_ARM64}" >>"$GITHUB_ENV"
    - if: inputs.cache-key
      uses: Swatinem/rust-cache@v2
      with:
        key: ${{ inputs.cache-key }}
