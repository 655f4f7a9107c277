#!/usr/bin/env bash
# Installs the library to a temporary prefix, then builds and runs the C and C++ tests and the
# examples against it. `cargo test` covers the Rust tests, including the header check.
#
# Usage: test.sh [REGEX]   runs only the jobs whose names match
#
# FAIRLOCK_PROFILE  Cargo profile of the library: release (default) or dev
# BUILD=no          use the existing Cargo artifacts
# JOBS              number of parallel jobs (default: 2)
set -uo pipefail
cd "$(dirname "$0")" || exit
filter=${1:-.}

for tool in cc c++ pkg-config valgrind readelf nm cargo; do
    command -v "$tool" >/dev/null || { echo "bindings/c/test.sh requires $tool" >&2 && exit 69; }
done

export FAIRLOCK_PROFILE=${FAIRLOCK_PROFILE:-release}
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$HOME/.cache/fairlock/target}
export CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_DEBUG=line-tables-only RUST_BACKTRACE=0
unset FAIRLOCK_SERVERS FAIRLOCK_SECRET FAIRLOCK_SECRET_FILE

if [ "${BUILD:-yes}" = yes ]; then
    # Select the workspace so that features, and thus cached artifacts, match the other suites.
    cargo build --quiet --workspace --exclude fairlock-python --exclude fairlock-simulation \
        --lib --example test_certificates || exit
    [ "$FAIRLOCK_PROFILE" = dev ] || cargo build --quiet --profile "$FAIRLOCK_PROFILE" || exit
fi

tmp=$(mktemp -d) || exit
trap 'rm -rf "$tmp"' EXIT
prefix=$tmp/prefix
export FAIRLOCK_TEST_CERTIFICATES=$tmp/certificates
export PKG_CONFIG_PATH=$prefix/lib/pkgconfig LD_LIBRARY_PATH=$prefix/lib
mkdir "$FAIRLOCK_TEST_CERTIFICATES"
"$CARGO_TARGET_DIR/debug/examples/test_certificates" "$FAIRLOCK_TEST_CERTIFICATES" || exit
BUILD=no PREFIX=$prefix ./install.sh >/dev/null || exit
# Valgrind uses the dev library, because its suppressions need symbols and releases are stripped.
BUILD=no PREFIX=$tmp/dev FAIRLOCK_PROFILE=dev ./install.sh >/dev/null || exit

version=$(sed -n 's/^#define FAIRLOCK_VERSION "\(.*\)"/\1/p' include/fairlock.h)
soname=libfairlock.so.${version%%.*}
read -ra cflags <<<"-Wall -Wextra -Werror -pedantic -g -O1 -pthread $(pkg-config --cflags fairlock)"
read -ra libs <<<"$(pkg-config --libs fairlock)"

# Each job runs in a subshell with `set -e`, and builds its executable at $exe.

installed_files() {
    ls -L "$prefix"/lib/{libfairlock.{a,so,"so.$version"},"$soname"} "$prefix/include/fairlock.h"
    [ "$(pkg-config --modversion fairlock)" = "$version" ]
    readelf -d "$prefix/lib/libfairlock.so" | grep "SONAME.*\[$soname\]"
}

staged_install() {
    BUILD=no PREFIX=/opt/fairlock DESTDIR=$tmp/stage ./install.sh
    [ "$(ls -A "$tmp/stage")" = opt ]
    cd "$tmp/stage/opt/fairlock/lib"
    [ -e libfairlock.so ]
    grep -x prefix=/opt/fairlock pkgconfig/fairlock.pc
    ! grep -F "$tmp" pkgconfig/fairlock.pc
}

# The library exports exactly the functions in the header.
exported_symbols() {
    diff <(nm -D --defined-only "$prefix/lib/libfairlock.so" | awk '$2 == "T" { print $3 }' | sort) \
        <(grep -oE '\bfairlock_[a-z_]+\(' include/fairlock.h | tr -d '(' | sort -u)
}

compile() { # SOURCE [C++ STANDARD]
    local compiler=(cc -std=c99)
    [[ $1 == *.c ]] || compiler=(c++ "-std=${2:-c++11}")
    "${compiler[@]}" "${cflags[@]}" "$1" -o "$exe" "${libs[@]}"
}

native() {
    compile "$@"
    timeout 300 "$exe"
}

static_link() {
    read -ra libs <<<"$(pkg-config --static --libs fairlock | sed 's/-lfairlock/-l:libfairlock.a/')"
    LD_LIBRARY_PATH='' native tests/programs/locks.c
}

memcheck() {
    local options=(--leak-check=full --show-leak-kinds=all --errors-for-leak-kinds=all)
    case $1 in
    # A forked child leaks inherited state by design.
    */fork.c) options=(--leak-check=no) ;;
    # Valgrind misreports the authentication tags that ring computes in assembly as undefined.
    */tls.c) options+=(--undef-value-errors=no) ;;
    esac
    compile "$1"
    LD_LIBRARY_PATH=$tmp/dev/lib timeout 600 valgrind --quiet --error-exitcode=9 --fair-sched=yes \
        --num-callers=30 --suppressions=tests/valgrind.supp "${options[@]}" "$exe"
}

# The server stops when the job exits and thereby closes its stdin.
start_server() {
    exe=$exe-server compile tests/programs/serve.c
    coproc "$exe-server"
    read -r FAIRLOCK_SERVERS <&"${COPROC[0]}"
    export FAIRLOCK_SERVERS
}

example() {
    start_server
    native "$1" | sed -E 's/token [0-9]+/token N/' |
        diff "../../examples/expected/$(basename "$1" .c).txt" -
}

# Runs the first C snippet in the README.
readme() {
    awk '/^```/ { inside = ($0 == "```c" && !seen++); next } inside' README.md >"$exe.c"
    start_server
    native "$exe.c"
}

bench() {
    start_server
    compile bench.c
    timeout 60 "$exe" "$FAIRLOCK_SERVERS" 0.2
}

names=()
job() { # NAME COMMAND...
    [[ $1 =~ $filter ]] || return 0
    while [ "$(jobs -rp | wc -l)" -ge "${JOBS:-2}" ]; do wait -n; done
    names+=("$1")
    (
        set -e
        exe=$tmp/$1
        "${@:2}"
        touch "$exe.passed"
    ) >"$tmp/$1.log" 2>&1 &
}

for name in installed_files staged_install exported_symbols static_link readme bench; do
    job "$name" "$name"
done
for source in {locks,errors,callbacks,threads,fork,exit,tls,cluster}.c raii.cpp; do
    job "${source%.*}" native "tests/programs/$source"
    job "${source%.*}-valgrind" memcheck "tests/programs/$source"
done
job raii-c++20 native tests/programs/raii.cpp c++20
for source in ../../examples/c/*.c; do
    job "example-$(basename "$source" .c)" example "$source"
done
wait

passed=0 failed=0
for name in "${names[@]}"; do
    log=$tmp/$name.log
    # The library catches panics, so they may not affect the exit status.
    if [ -e "$tmp/$name.passed" ] && ! grep -q 'panicked at' "$log"; then
        count=$(grep -c '^ok ' "$log") || count=1
        passed=$((passed + count))
        echo "ok   $name ($count)"
    else
        failed=$((failed + 1))
        echo "FAIL $name"
        head -n 100 "$log"
    fi
done
echo "c: $passed passed, $failed failed"
[ "$failed" = 0 ] && [ "$passed" -gt 0 ]
