#!/usr/bin/env bash
# Installs the library to a temporary prefix, then builds and runs the C and C++ tests and the
# examples against it. `cargo test` covers the Rust tests, including the header check.
#
# Usage: test.sh [--valgrind] [REGEX]
#
# --valgrind        run the test programs under valgrind instead
# REGEX             run only the jobs whose names match
# FAIRLOCK_PROFILE  Cargo profile of the library: dev (default) or release
# BUILD=no          use the existing Cargo artifacts
# JOBS              number of parallel jobs (default: 2)
set -uo pipefail
cd "$(dirname "$0")" || exit
# shellcheck source=packaging/common.sh
. ../../packaging/common.sh

valgrind=
# The suppressions name functions, which a release build may inline.
[ "${1:-}" != --valgrind ] || { valgrind=yes FAIRLOCK_PROFILE=dev && shift; }
filter=${1:-.}

export RUST_BACKTRACE=0

build_binding -p fairlock-c || exit

tmp=$(mktemp -d) || exit
trap 'rm -rf "$tmp"' EXIT
prefix=$tmp/prefix
export FAIRLOCK_TEST_CERTIFICATES=$tmp/certificates
export LD_LIBRARY_PATH=$prefix/lib
mkdir "$FAIRLOCK_TEST_CERTIFICATES"
"$CARGO_TARGET_DIR/debug/examples/test_certificates" "$FAIRLOCK_TEST_CERTIFICATES" || exit
BUILD=no PREFIX=$prefix ./install.sh >/dev/null || exit

version=$(sed -n 's/^#define FAIRLOCK_VERSION "\(.*\)"/\1/p' include/fairlock.h)
soname=libfairlock.so.${version%%.*}
cflags=(-Wall -Wextra -Werror -pedantic -g -O1 -pthread "-I$prefix/include")
libs=("-L$prefix/lib" -lfairlock)

# Each job runs in a subshell with `set -e`, and builds its executable at $exe.

installed_files() {
    ls -L "$prefix"/lib/{libfairlock.{a,so,"so.$version"},"$soname"} "$prefix/include/fairlock.h"
    grep -oE '\b(docs|examples)/[a-z_/]+\.(md|c)' include/fairlock.h |
        (cd "$prefix/share/doc/libfairlock" && xargs ls)
    grep -x "Version: $version" "$prefix/lib/pkgconfig/fairlock.pc"
    readelf -d "$prefix/lib/libfairlock.so" | grep "SONAME.*\[$soname\]"
}

staged_install() {
    BUILD=no RELOCATABLE=no PREFIX=/opt/fairlock DESTDIR=$tmp/stage ./install.sh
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

# The exit and fork handlers stay registered after dlclose().
never_unloaded() {
    readelf -d "$prefix/lib/libfairlock.so" | grep NODELETE
}

compile() { # SOURCE
    local compiler=(cc -std=c23)
    [[ $1 == *.c ]] || compiler=(c++ -std=c++23)
    "${compiler[@]}" "${cflags[@]}" "$1" -o "$exe" "${libs[@]}"
}

native() { # SOURCE
    compile "$1"
    timeout 600 "$exe"
}

# A program that ignores these results would work without its lock.
ignored_results() {
    local source=tests/programs/ignored_results.c
    LC_ALL=C cc -std=c23 "-I$prefix/include" -fsyntax-only "$source" 2>&1 |
        sed -n "s|^$source:\([0-9]*\):.*warning: ignoring return value.*|\1|p" |
        diff <(grep -n '^    fairlock_' "$source" | cut -d: -f1) -
}

use_static_library() {
    read -ra libs < <(sed -n 's/^Libs.private://p' "$prefix/lib/pkgconfig/fairlock.pc")
    libs=("$prefix/lib/libfairlock.a" "${libs[@]}")
    LD_LIBRARY_PATH=''
}

static_link() {
    use_static_library
    native tests/programs/locks.c
    libs+=(-static)
    native tests/programs/threads.c
}

static_repeats() {
    use_static_library
    for source in tests/programs/{loss,modes,queries,logging}.c; do native "$source"; done
}

memcheck() {
    local options=(--leak-check=full --show-leak-kinds=all --errors-for-leak-kinds=all)
    case $1 in
    # A forked child leaks inherited state by design.
    */fork.c | */cancel.c) options=(--leak-check=no) ;;
    */tls.c) options+=("--suppressions=$prefix/share/fairlock/fairlock.supp") ;;
    esac
    compile "$1"
    timeout 600 valgrind --quiet --error-exitcode=9 --fair-sched=yes \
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

guard_example() {
    start_server
    [ "$(native "$1")" = "counter = 40" ]
}

# Runs the first C snippet in the README.
readme() {
    awk '/^```/ { inside = ($0 == "```c" && !seen++); next } inside' README.md >"$exe.c"
    start_server
    native "$exe.c"
}

names=()
job() { # NAME COMMAND...
    [[ $1 =~ $filter ]] || return 0
    if [ "$2" = memcheck ]; then [ -n "$valgrind" ]; else [ -z "$valgrind" ]; fi || return 0
    if [[ ${3:-} == *.cpp ]] && ! command -v c++ >/dev/null; then
        echo "$1: c++ not found" | tee -a "${FAIRLOCK_SKIPPED:-/dev/null}"
        return
    fi
    while [ "$(jobs -rp | wc -l)" -ge "${JOBS:-2}" ]; do wait -n; done
    names+=("$1")
    (
        set -eE
        trap 'echo "exit status $?: $BASH_COMMAND" >&2' ERR
        exe=$tmp/$1
        "${@:2}"
        touch "$exe.passed"
    ) >"$tmp/$1.log" 2>&1 &
}

for name in installed_files staged_install exported_symbols never_unloaded ignored_results static_link readme; do
    job "$name" "$name"
done
for source in {locks,loss,modes,queries,logging,errors,arguments,warnings,callbacks,cancel,threads,fork,exit,tls,cluster}.c raii.cpp; do
    job "${source%.*}" native "tests/programs/$source"
    job "${source%.*}-valgrind" memcheck "tests/programs/$source"
done
# This links no differently from static_link, so it runs only by name, as in `tests/run repeats`.
[ "$filter" != static_repeats ] || job static_repeats static_repeats
job example-guard guard_example ../../examples/c/guard.cpp
for expected in ../../examples/expected/*.txt; do
    name=$(basename "$expected" .txt)
    job "example-$name" example "../../examples/c/$name.c"
done
# `tests/run recipes` runs this one.
job example-leader_election compile ../../examples/c/leader_election.c
wait

passed=0 failures=()
for name in "${names[@]}"; do
    log=$tmp/$name.log
    # The library catches panics, so they may not affect the exit status.
    if [ -e "$tmp/$name.passed" ] && ! grep -q 'panicked at' "$log"; then
        count=$(grep -c '^ok ' "$log") || count=1
        passed=$((passed + count))
        echo "ok   $name ($count)"
    else
        failures+=("$name")
    fi
done
failed=${#failures[@]}
[ "$failed" = 0 ] || echo "failures:"
for name in "${failures[@]}"; do
    echo "FAIL $name"
    # Omit the tests that passed and printed nothing.
    sed '/^running /{N;/\nok /d}' "$tmp/$name.log" | head -n 100
done
echo "c: $passed passed, $failed failed"
[ "$failed" = 0 ] && [ "$passed" -gt 0 ]
