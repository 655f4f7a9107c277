name: Set up
description: Installs Rust, Python, Node.js, Go, Java, Maven and, on Linux, GCC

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
        rustup toolchain install 1.100.1 --profile minimal --component clippy,rustfmt \
          --target wasm32-unknown-unknown --no-self-update
        rustup default 1.100.1
    - uses: actions/setup-python@v7
      with:
        python-version-file: .python-version
    - uses: actions/setup-node@v7
      with:
        node-version: 26
    - uses: actions/setup-go@v7
      with:
        go-version-file: bindings/go/go.mod
        cache: false
    - uses: actions/setup-java@v6
      with:
        distribution: temurin
        java-version: 25
    - uses: stCarolas/setup-maven@v5.1
      with:
        maven-version: 3.10.3
    - if: runner.os == 'Linux'
      shell: bash
      run: |
        sudo apt-get update
        sudo apt-get install --yes --no-install-recommends gcc-16 g++-16
        for name in cc gcc; do sudo ln -s /usr/bin/gcc-16 "/usr/local/bin/$name"; done
        for name in c++ g++; do sudo ln -s /usr/bin/g++-16 "/usr/local/bin/$name"; done
    - if: inputs.cache-key
      uses: Swatinem/rust-cache@v2
      with:
        key: ${{ inputs.cache-key }}
