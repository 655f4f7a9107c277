#!/usr/bin/env bash
# Builds and installs the wheel, and tests it. Arguments are passed to pytest.
# With --install, only installs the wheel and prints the path of the interpreter.
#
# FAIRLOCK_PROFILE   Cargo profile of the wheel: dev (default) or release
# FAIRLOCK_VENV      virtual environment (default: ${XDG_CACHE_HOME:-~/.cache}/fairlock/venv)
# FAIRLOCK_PYTHON    interpreter that creates the environment (default: python3)
# QUICK=yes          omit the tests that are marked `slow`, and the packages that only they need
set -euo pipefail
cd "$(dirname "$0")"
# shellcheck source=packaging/common.sh
. ../../packaging/common.sh

venv=${FAIRLOCK_VENV:-$CACHE/venv}
build_binding -p fairlock-python -p fairlock-server

# Suites that run side by side share the environment.
mkdir -p "$venv"
exec 9>"$venv/lock"
flock 9
python=$(python_tools "$venv" requirements.txt)
[ "${QUICK:-}" = yes ] || "$python" -m pip install --quiet --no-compile --requirement requirements-slow.txt >&2

# Reinstall only if the inputs changed. Compare contents, because a checkout resets timestamps.
stamp=$(cksum pyproject.toml python/fairlock/*.* "$BUILD_DIR"/{fairlock,libfairlock_python.so})
if [ "$stamp" != "$(cat "$venv/installed" 2>/dev/null)" ]; then
    rm -rf "$venv/wheels" "$venv/installed"
    # Package the existing build, because maturin would compile the dependencies again.
    # `tests/run release` tests the wheel that maturin builds.
    stage=$venv/wheels/stage
    mkdir -p "$stage/fairlock"
    "$python" -m maturin pep517 write-dist-info --interpreter "$python" --metadata-directory "$stage" >&2
    data=$stage/$(basename "$stage"/*.dist-info .dist-info).data
    install -D "$BUILD_DIR/fairlock" "$data/scripts/fairlock"
    cp python/fairlock/*.* "$stage/fairlock"
    platform=$("$python" -c 'import sysconfig; print(sysconfig.get_config_var("SOABI_PLATFORM"))')
    cp "$BUILD_DIR/libfairlock_python.so" "$stage/fairlock/_native.abi3t-$platform.so"
    "$python" -m wheel pack --dest-dir "$venv/wheels" "$stage" >&2
    rm -r "$stage"
    "$python" -m pip install --quiet --no-index --no-deps --force-reinstall "$venv"/wheels/*.whl
    echo "$stamp" >"$venv/installed"
fi
exec 9>&-
if [ "${1:-}" = --install ]; then
    echo "$python"
    exit
fi

[ "${QUICK:-}" != yes ] || set -- -m "not slow" "$@"
exec "$python" -X dev -W error -m pytest "$@"
