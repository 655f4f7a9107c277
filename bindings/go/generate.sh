#!/usr/bin/env bash
# Compiles the client session to WebAssembly, and translates that to internal/core/core.go.
# Needs Rust with the target wasm32-unknown-unknown. Without the target, micromamba installs a Rust
# that has it into the cache.
set -euo pipefail
# shellcheck source=packaging/common.sh
. "$(dirname "$0")/../../packaging/common.sh"
# shellcheck source=tests/packaging/cross/toolchain.sh
. "$ROOT/tests/packaging/cross/toolchain.sh"
cd "$ROOT"

target=wasm32-unknown-unknown translator=v0.5.0
missing=$(missing_toolchain go)
[ -z "$missing" ] || { echo "generate.sh needs $missing" >&2 && exit 69; }
lock_path "$CARGO_TARGET_DIR/go"
use_rust $target
go_tool github.com/ncruces/wasm2go $translator

# Every client has its own memory, of which the default stack would take 1 MiB. Panic messages must
# not contain the paths of this machine. A compiler cache's daemon must not inherit the lock.
out=$CARGO_TARGET_DIR/go
RUSTFLAGS="-Clink-arg=-zstack-size=65536 --remap-path-prefix=${CARGO_HOME:-$HOME/.cargo}=cargo" \
    cargo rustc --quiet --locked -p fairlock-go --crate-type cdylib --profile wasm \
    --target $target --target-dir "$out" ${OLDER_RUST:+--ignore-rust-version} 8>&-

wasm=$out/$target/wasm/fairlock_go.wasm source=bindings/go/internal/core/core.go
if [ ! "$out/core.go" -nt "$wasm" ] || [ ! "$out/core.go" -nt bindings/go/generate.sh ]; then
    wasm2go -pkg core -o "$out/core.tmp" "$wasm"
    mv "$out/core.tmp" "$out/core.go"
fi
cmp -s "$out/core.go" $source || cp "$out/core.go" $source
