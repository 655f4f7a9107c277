#!/usr/bin/env bash
# Usage: build.sh DIRECTORY
#
# Builds the host's JNI library, and copies it to DIRECTORY/TARGET for the jar. Maven runs this.
#
# FAIRLOCK_PROFILE  cargo profile of the library: release (default) or dev
set -euo pipefail
# shellcheck source=packaging/common.sh
. "$(dirname "$0")/../../../packaging/common.sh"
target=$(rustc --print host-tuple) profile=${FAIRLOCK_PROFILE:-release}
if [ "$profile" = dev ]; then
    build_workspace
else
    # Rust cannot build a shared library against a static C runtime.
    [[ $target != *-musl ]] || export RUSTFLAGS="${RUSTFLAGS:-} -Ctarget-feature=-crt-static"
    cargo build --manifest-path "$ROOT/Cargo.toml" --profile "$profile" -p fairlock-java
fi

name=$(jni_library "$target")
mkdir -p "$1/$target"
cp -p "$CARGO_TARGET_DIR/${profile/#dev/debug}/$name" "$1/$target"
# Every JVM extracts the library, which takes long with its debug information.
[[ $target != *-linux-* ]] || strip --preserve-dates "$1/$target/$name"
