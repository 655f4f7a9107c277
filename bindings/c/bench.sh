#!/usr/bin/env bash
# Compares the blocking C API with the blocking Rust client, in interleaved rounds against one
# in-memory server process. Prints the median rates and their ratio.
#
# Usage: bench.sh [ROUNDS=9] [SECONDS=1]
set -euo pipefail
cd "$(dirname "$0")"
rounds=${1:-9} seconds=${2:-1} profile=${FAIRLOCK_PROFILE:-release}
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$HOME/.cache/fairlock/target}
cargo build --quiet --profile "$profile" -p fairlock-c --lib --example bench

tmp=$(mktemp -d)
trap 'rm -rf "$tmp"' EXIT
BUILD=no PREFIX=$tmp ./install.sh >/dev/null
flags=(-O2 -Iinclude -L"$tmp/lib" "-Wl,-rpath,$tmp/lib" -lfairlock)
cc bench.c -o "$tmp/c" "${flags[@]}"
cc tests/programs/serve.c -o "$tmp/serve" "${flags[@]}"
cp "$CARGO_TARGET_DIR/${profile/#dev/debug}/examples/bench" "$tmp/rust"

# The server stops when this script exits and thereby closes its stdin.
coproc "$tmp/serve"
read -r address <&"${COPROC[0]}"

order=(c rust)
for ((round = 0; round < rounds; round++)); do
    for language in "${order[@]}"; do
        "$tmp/$language" "$address" "$seconds" >>"$tmp/$language.rates"
    done
    order=("${order[1]}" "${order[0]}")
done

median() { sort -n "$tmp/$1.rates" | sed -n "$(((rounds + 1) / 2))p"; }
awk -v c="$(median c)" -v rust="$(median rust)" \
    'BEGIN { printf "C %d pairs/s, Rust %d pairs/s, ratio %.2f\n", c, rust, c / rust }'
