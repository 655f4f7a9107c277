#!/usr/bin/env bash
# What each suite runs. The suite NAME is the function suite_NAME, with `_` in place of `-`.
# Source this file after packaging/common.sh and tests/packaging/cross/toolchain.sh.

# Fails unless the programs exist or can be installed.
need() { # PROGRAM[:DEBIAN_PACKAGE]…
    local entry missing=()
    for entry; do command -v "${entry%:*}" >/dev/null || missing+=("${entry#*:}"); done
    [ "${#missing[@]}" = 0 ] || apt_install "${missing[@]}"
}
# Tests that need an optional program are skipped without it.
want() { need "$@" || :; }

# Counts a command as one test.
check() { # name, command…
    local name=$1
    shift
    echo "+ $*"
    if "$@"; then echo "$name: 1 passed, 0 failed"; else echo "$name: 0 passed, 1 failed" && return 1; fi
}

# Runs a program only with the CPU time that the other suites leave over.
LOW_PRIORITY=(nice -n 19)

# Installs cargo-nextest if necessary. Fails if there is neither that nor micromamba.
use_nextest() { conda_tool cargo-nextest 0.9.132 2>/dev/null; }

rust_tests() { # threads, cargo argument…
    if use_nextest; then
        NEXTEST_TEST_THREADS=$1 cargo nextest run "${WORKSPACE[@]}" --no-fail-fast \
            --status-level fail --final-status-level slow --failure-output final "${@:2}"
    else
        RUST_TEST_THREADS=$1 cargo test "${WORKSPACE[@]}" --no-fail-fast "${@:2}"
    fi
}
CORES=$(nproc)
# These CLI tests run openssl, curl and script.
SYSTEM_TESTS=(security_guide:: job_control::)
# These take more than a third of the suite's time.
SLOW_TESTS=(admin_api:: benchmark:: run_lost:: stress:: tests::cluster:: tests::outage::
    demo_completes_all_steps renewal_follows_the_options restart_recovers_compacted_log
    unlimited_wait_names_holder)

# Only heavy suites use these packages. Without them, the others must keep their features, or they
# are compiled twice.
WITHOUT_TOOLS=(--exclude=fairlock-{bench,busy,examples,processes})

# Builds what the standard suites run.
build() { # cargo argument…
    cargo build "${WORKSPACE[@]}" "${WITHOUT_TOOLS[@]}" --lib --bins --examples "$@"
}

suite_rust() {
    local name skip=() omitted=("${SYSTEM_TESTS[@]}")
    [ "$QUICK" = no ] || omitted+=("${SLOW_TESTS[@]}")
    for name in "${omitted[@]}"; do skip+=(--skip "$name"); done
    # Many tests only wait for timers.
    rust_tests $((2 * CORES)) "${WITHOUT_TOOLS[@]}" --tests -- "${skip[@]}"
}

# Installs what the tests in tests/processes need.
prepare_processes() {
    need openssl curl script:bsdutils strace || return
    [ "$(id -u)" != 0 ] || need ip:iproute2 nft:nftables || return
    # Some tests generate load with Python clients.
    FAIRLOCK_TEST_PYTHON=$(bindings/python/test.sh --install) || return
    export FAIRLOCK_TEST_PYTHON
}

# These executables saturate the machine, and limit the latency that a bystander sees.
LOAD_TESTS='binary(abuse) or binary(load)'

suite_processes() {
    prepare_processes || return
    local status=0
    rust_tests "$CORES" --test cli -- "${SYSTEM_TESTS[@]}" || status=1
    if use_nextest; then
        rust_tests "$CORES" --tests -E "package(fairlock-processes) and not ($LOAD_TESTS)" || status=1
    else
        # This selection has other features, so it would replace programs that other suites run.
        cargo test -p fairlock-processes --target-dir "$CARGO_TARGET_DIR/processes" --no-fail-fast \
            --lib --bins --test={cluster,restart,timers} -- --test-threads 1 || status=1
    fi
    return $status
}

suite_load() { prepare_processes && rust_tests 1 --test={abuse,load}; }

suite_docs() {
    local status=0
    cargo test "${WORKSPACE[@]}" --doc || status=1
    RUSTDOCFLAGS="-D warnings" check docs cargo doc --workspace --exclude fairlock-python --no-deps --quiet || status=1
    tests/docs/run || status=1
    return $status
}

suite_c() { ! has_toolchain c c || bindings/c/test.sh; }
PYTHON_MEMORY_TESTS="test_leaks and _memory"
suite_python() { ! has_toolchain python python || bindings/python/test.sh -k "not ($PYTHON_MEMORY_TESTS)"; }
suite_node() { ! has_toolchain node node || bindings/node/test.sh; }
suite_go() { ! has_toolchain go go || bindings/go/test.sh; }
suite_java() {
    has_toolchain java java || return 0
    [ "$QUICK" = yes ] || want redis-server
    bindings/java/test.sh
}
suite_conformance() { tests/conformance/run; }

# One selection of packages, so that they share a build. Their slow tests are marked `#[ignore]`.
OPTIMIZED=(--profile simulation --package=fairlock-{engine,raft,session,simulation} --no-fail-fast)
# They run in virtual time, so a low priority cannot make them fail.
optimized_tests() { "${LOW_PRIORITY[@]}" cargo test "${OPTIMIZED[@]}" "$@"; }
slow_tests() { optimized_tests --tests -- --ignored; }
suite_simulation() {
    local status=0
    slow_tests || status=1
    optimized_tests --test scenarios --test seeds -- --nocapture --test-threads 1 || status=1
    return $status
}
suite_valgrind() {
    local status=0
    need valgrind c++:g++ && bindings/c/test.sh --valgrind || status=1
    bindings/python/test.sh -k "$PYTHON_MEMORY_TESTS" || status=1
    return $status
}
suite_deployment() {
    want man:man-db mandoc strace systemd-analyze:systemd zsh fish
    need openssl curl && tests/packaging/deployment/run
}
suite_busy() { tests/busy/run; }
suite_admin() { need chromium && tests/admin/run; }
suite_chaos() {
    [ "$(id -u)" != 0 ] || need ip:iproute2 nft:nftables || return
    local status=0
    ! has_toolchain go linearizability || check model go -C tests/linearizability test || status=1
    tests/processes/chaos || status=1
    return $status
}
suite_recipes() {
    build_workspace || return
    local status=0
    BUILD=no tests/recipes/run || status=1
    need valgrind && check benchmarks env BUILD=no FAIRLOCK_PROFILE=dev tests/bench/run --quick || status=1
    return $status
}
suite_fencing() { tests/fencing/run; }
suite_sqlx() { tests/fencing/run -m nightly --timeout 1200; }
suite_repeats() {
    local status=0
    tests/fencing/run -m repeat || status=1
    ! has_toolchain c repeats || bindings/c/test.sh static_repeats || status=1
    return $status
}
suite_release() { tests/packaging/release/run artifacts; }

# Leaves the slowest tests to the `release` suite.
suite_packages() {
    # A separate directory, so that the build never holds Cargo's lock on the dev build.
    local directory=$CARGO_TARGET_DIR/packages
    local dist=$directory/dist
    local -x FAIRLOCK_PROFILE=dev

    rm -rf "$dist"
    CARGO_TARGET_DIR=$directory "${LOW_PRIORITY[@]}" packaging/build --out "$dist" server c npm wheel jni jar || return
    # Other suites wait for the generation of the Go code, so it must not have a low priority.
    packaging/build --out "$dist" go universal || return

    FAIRLOCK_DIST=$dist tests/packaging/release/run artifacts -k "not (cross_compiles or valgrind)" --durations 5
}

suite_publish() { tests/packaging/release/run publish; }
# The workspace's tests have the `aws-lc-rs` feature, and this test needs a build without it.
suite_provider() { cargo test -p fairlock --test provider; }
suite_cross_check() { tests/packaging/cross/run check; }
suite_sources() { tests/packaging/release/run sources; }
suite_variants() { tests/packaging/release/run variants; }
suite_upgrade() { tests/processes/upgrade "$UPGRADE_FROM"; }
suite_emulation() { tests/packaging/cross/run wine aarch64; }
suite_mutants() { tests/mutants/run; }

with_seed() { # suite, seed, command…
    echo "replay with: FAIRLOCK_SEED=$2 tests/run $1"
    FAIRLOCK_SEED=$2 "${@:3}"
}
# A list of the randomized tests would become stale unnoticed.
all_rust_tests() { build --tests && suite_rust && slow_tests; }
suite_seed_search() { with_seed seed-search "$NEW_SEED" all_rust_tests; }
suite_simulation_search() {
    local seeds=$NEW_SEED
    [[ $seeds == *..* ]] || seeds+=..$((seeds + SIMULATION_SEEDS))
    with_seed simulation-search "$seeds" cargo test --profile simulation -p fairlock-simulation \
        --test seeds -- --nocapture --test-threads 1
}
suite_raft_search() {
    local seeds=$NEW_SEED
    [[ $seeds == *..* ]] || seeds+=..$((seeds + RAFT_SEEDS))
    echo "seeds: $seeds"
    # A failed test prints the faults of all its seeds. Those that have passed end with a digest.
    FAIRLOCK_SEED=$seeds cargo test --profile simulation -p fairlock-raft \
        --lib random_faults -- --ignored | awk '
        /^FAIRLOCK_SEED=/ { pending = "replay with: " $0 " tests/run raft-search\n"; next }
        /^digest of seed / { pending = ""; next }
        pending { pending = pending $0 "\n"; next }
        { print }
        END { printf "%s", pending }'
}
suite_chaos_search() {
    [ "$(id -u)" != 0 ] || need ip:iproute2 nft:nftables || return
    with_seed chaos-search "$NEW_SEED" env DURATION="$CHAOS_SECONDS" tests/processes/chaos
}
suite_fuzz() { need c++:g++ && with_seed fuzz "$NEW_SEED" tests/fuzz/run "$FUZZ_SECONDS"; }

suite_coverage() {
    local status=0 report=(cargo llvm-cov report --ignore-filename-regex '/bindings/|tests\.rs$')
    conda_tool cargo-llvm-cov 0.8.5 && use_llvm_tools || return
    local -x LLVM_COV=$LLVM_TOOLS/llvm-cov LLVM_PROFDATA=$LLVM_TOOLS/llvm-profdata
    # Tests kill their servers, so the counters must be mapped to a file (%c), not written at exit.
    local -x LLVM_PROFILE_FILE_NAME=%m%c.profraw RUSTFLAGS=-Cllvm-args=-runtime-counter-relocation
    cargo llvm-cov clean --workspace || return
    # Without the variable, the tests start the instrumented server.
    env -u FAIRLOCK_BIN cargo llvm-cov --no-report --no-fail-fast ${OLDER_RUST:+--ignore-rust-version} \
        -- --test-threads $((2 * CORES)) || status=1
    "${report[@]}" && "${report[@]}" --html --output-dir "$LOGS/coverage" || return
    echo "report: $LOGS/coverage/html/index.html"
    return $status
}
