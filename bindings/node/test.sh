#!/usr/bin/env bash
# Checks formatting, builds the addon and runs the tests. Arguments are passed to `node --test`.
#
# FAIRLOCK_PROFILE  cargo profile of the addon: release (default) or dev
# FAIRLOCK_BIN      server binary for the crash tests (default: a debug build)
set -euo pipefail
cd "$(dirname "$0")"

export CARGO_TARGET_DIR="${CARGO_TARGET_DIR:-$HOME/.cache/fairlock/target}"
export CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_DEBUG=line-tables-only
export FAIRLOCK_PROFILE="${FAIRLOCK_PROFILE:-release}"

if [ tools/package.json -nt tools/node_modules ]; then
    npm install --loglevel error --no-audit --no-fund --no-package-lock --prefix tools
    touch tools/node_modules
fi
tools/node_modules/.bin/prettier --log-level warn --check '**/*.{js,mjs,ts,mts}'

# Selecting the workspace lets the debug build share dependencies with the Rust tests.
cargo build --quiet --workspace --exclude fairlock-python --exclude fairlock-simulation --exclude fairlock-simulation \
    --lib --bin fairlock --example test_certificates
if [ "$FAIRLOCK_PROFILE" != dev ]; then
    cargo build --quiet --profile "$FAIRLOCK_PROFILE" --package fairlock-node
fi
node scripts/build.js --from "$CARGO_TARGET_DIR/${FAIRLOCK_PROFILE/#dev/debug}"
export FAIRLOCK_BIN="${FAIRLOCK_BIN:-$CARGO_TARGET_DIR/debug/fairlock}"
export FAIRLOCK_TEST_CERTIFICATES="$CARGO_TARGET_DIR/debug/examples/test_certificates"

# Isolate the tests from the caller's configuration.
unset FAIRLOCK_{SERVERS,SECRET,SECRET_FILE,TLS,CA_FILE,CERT_FILE,KEY_FILE,SERVER_NAME,NODE_ADDON}
if [ $# -eq 0 ]; then set -- test/*.test.mjs; fi
exec node --unhandled-rejections=strict --test "$@"
