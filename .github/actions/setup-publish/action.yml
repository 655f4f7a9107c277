name: Set up publishing
description: Installs the tools of packaging/publish that the runner lacks, and checks them all

# The job that publishes has credentials, so this uses no cache and no third-party action.
runs:
  using: composite
  steps:
    - shell: bash
      run: |
        rustup toolchain install 1.100.1 --profile minimal --no-self-update
        rustup default 1.100.1
    - uses: actions/setup-python@v7
      with:
        python-version-file: .python-version
    # With trusted publishing, npm adds provenance by itself.
    - uses: actions/setup-node@v7
      with:
        node-version: 26
        package-manager-cache: false
    - shell: bash
      run: pipx install twine==7.0.0
    - shell: bash
      run: packaging/publish --check-tools
