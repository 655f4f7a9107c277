#!/usr/bin/env bash
# Lints the sources, builds and installs the wheel, and tests it. Arguments are passed to pytest.
# With --install, only installs the wheel and prints the path of the interpreter.
#
# FAIRLOCK_PROFILE   Cargo profile of the wheel: release (default) or dev
# FAIRLOCK_VENV      virtual environment (default: ${XDG_CACHE_HOME:-~/.cache}/fairlock/venv)
# FAIRLOCK_PYTHON    interpreter that creates the environment (default: python3)
# FAIRLOCK_BIN       server binary for the fault tests (default: built from source)
set -euo pipefail
cd "$(dirname "$0")"
ROOT="$(cd ../.. && pwd)"

CACHE="${XDG_CACHE_HOME:-$HOME/.cache}/fairlock"
VENV="${FAIRLOCK_VENV:-$CACHE/venv}"
PROFILE="${FAIRLOCK_PROFILE:-release}"
export CARGO_TARGET_DIR="${CARGO_TARGET_DIR:-$CACHE/target}"
export CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_DEBUG=line-tables-only
# Prevents maturin from downloading a Rust toolchain if cargo is missing.
export MATURIN_NO_INSTALL_RUST=1
export PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_ROOT_USER_ACTION=ignore

if ! cmp -s requirements.txt "$VENV/requirements.txt"; then
    [ -x "$VENV/bin/python" ] || "${FAIRLOCK_PYTHON:-python3}" -m venv "$VENV"
    "$VENV/bin/python" -m pip install --quiet --requirement requirements.txt
    cp requirements.txt "$VENV/requirements.txt"
fi
PYTHON="$VENV/bin/python"

if [ "${1:-}" != --install ]; then
    "$PYTHON" -m ruff check --no-cache
    "$PYTHON" -m ruff format --no-cache --check
fi

# Rebuild only if the inputs changed. Compare contents, because a checkout resets timestamps.
STAMP="$(cd "$ROOT" && {
    echo "$PROFILE" && cat rust-toolchain.toml 2>/dev/null || :
    git ls-files -z --cached --others --exclude-standard -- Cargo.toml Cargo.lock .cargo core bindings/python |
        grep -zv '^bindings/python/\(tests\|bench\|README\)' | sort -z | xargs -0 sha256sum 2>/dev/null || :
} | sha256sum)"
if [ "$STAMP" != "$(cat "$VENV/installed" 2>/dev/null)" ]; then
    WHEELS="$VENV/wheels"
    rm -rf "$WHEELS" "$VENV/installed"
    "$PYTHON" -m maturin build --quiet --profile "$PROFILE" --interpreter "$PYTHON" --out "$WHEELS"
    "$PYTHON" -m pip install --quiet --no-index --no-deps --force-reinstall "$WHEELS"/*.whl
    echo "$STAMP" >"$VENV/installed"
fi
if [ "${1:-}" = --install ]; then
    echo "$PYTHON"
    exit
fi
if [ -z "${FAIRLOCK_BIN:-}" ] || [ ! -x "$FAIRLOCK_BIN" ]; then
    (cd "$ROOT" && cargo build --quiet --package fairlock-server)
    FAIRLOCK_BIN="$CARGO_TARGET_DIR/debug/fairlock"
fi
export FAIRLOCK_BIN
export FAIRLOCK_TEST_CERTIFICATES="$CARGO_TARGET_DIR/debug/examples/test_certificates"
(cd "$ROOT" && cargo build --quiet --workspace --exclude fairlock-python --exclude fairlock-simulation --example test_certificates)

exec "$PYTHON" -X dev -W error -m pytest "$@"
