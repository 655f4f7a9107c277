#!/usr/bin/env bash
# The suite `style`. Source this file after suites.sh.

# Catches build output that was committed by accident.
no_large_files() {
    local large
    large=$(git ls-files -z | xargs -0 -I{} find {} -size +512k) || return
    [ -z "$large" ] || { printf 'files larger than 512 KiB:\n%s\n' "$large" && return 1; }
}

# Keeps the patches for tests/mutants/run and RELEASING.md up to date.
patches_apply() {
    local patch status=0
    for patch in $(git ls-files --cached --others --exclude-standard '*.patch'); do
        git apply --check "$patch" || { echo "$patch does not apply" && status=1; }
    done
    return $status
}

# Packages have copies of the licenses where their tools do not follow symbolic links.
licenses_match() {
    local copy status=0
    for copy in $(git ls-files '*/LICENSE-*'); do cmp "${copy##*/}" "$copy" || status=1; done
    return $status
}

# The linters leave out the generated code.
lint_go() {
    bindings/go/generate.sh && go_tool honnef.co/go/tools/cmd/staticcheck v0.8.2 || return
    local module packages
    for module in $(git ls-files '*/go.mod'); do
        read -ra packages <<<"$(go -C "${module%/*}" list ./... | grep -v /internal/core | xargs)"
        (cd "${module%/*}" && go mod tidy -diff && go vet "${packages[@]}" && staticcheck "${packages[@]}") || return
    done
    go -C bindings/go vet "$PWD/tests/conformance/drivers/driver.go" &&
        go -C bindings/go vet "$PWD/tests/busy/drivers/driver.go"
}

# Only the `aws-lc-rs` feature may add a crypto provider to an application.
no_forced_provider() {
    local crates
    crates=$(cargo tree -p fairlock --features raft --edges normal --prefix none) || return
    ! grep -E '^(ring|aws-lc-rs) ' <<<"$crates"
}

suite_style() {
    local status=0
    check sizes no_large_files || status=1
    check licenses licenses_match || status=1
    check patches patches_apply || status=1
    tests/lint || status=1
    check clippy cargo clippy --workspace --all-targets --quiet -- -D warnings || status=1
    # The workspace build enables all features, which would hide a missing cfg. `server` also
    # checks the engine without its test utilities, and the API reference reuses its dependencies.
    for features in "" tls server; do
        check "features-${features:-none}" cargo clippy -p fairlock --features "$features" --quiet -- -D warnings || status=1
    done
    check features-provider no_forced_provider || status=1
    ! has_toolchain go style || check go-linters lint_go || status=1
    conda_tool actionlint 1.7.12 && check workflows actionlint || status=1
    local tools
    tools=$(tests/packaging/tools) || return
    # Unused exceptions in deny.toml are errors.
    check dependencies "$tools/cargo-deny" --log-level error check --deny unmatched-skip \
        --deny license-exception-not-encountered --hide-inclusion-graph bans licenses sources || status=1
    return $status
}
