#!/usr/bin/env bash
# Builds the addon and runs the tests. Arguments are passed to `node --test`.
#
# FAIRLOCK_PROFILE  cargo profile of the addon: dev (default) or release
# QUICK=yes         omit the tests of memory, packaging, types, Deno and Jest, and their tools
set -euo pipefail
cd "$(dirname "$0")"
# shellcheck source=packaging/common.sh
. ../../packaging/common.sh

if [ "${QUICK:-}" != yes ] && [ tools/package.json -nt tools/node_modules ]; then
    npm install --loglevel error --no-audit --no-fund --no-package-lock --prefix tools
    touch tools/node_modules
fi

build_binding -p fairlock-node -p fairlock-server
node scripts/build.js --from "$BUILD_DIR"
export FAIRLOCK_TEST_CERTIFICATES="$CARGO_TARGET_DIR/debug/examples/test_certificates"

if [ $# -eq 0 ]; then
    [ "${QUICK:-}" != yes ] || GLOBIGNORE='*/memory.*:*/package.*:*/types.*:*/deno.*:*/jest.*'
    set -- test/*.test.mjs
fi
exec node --unhandled-rejections=strict --test --test-reporter=spec --test-concurrency=2 "$@"
