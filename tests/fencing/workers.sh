#!/usr/bin/env bash
# Builds the workers, which holders.py describes. Source this file after packaging/common.sh.

# Builds a worker, and prints its command without the database's URL.
worker_command() { # worker
    local build=$CARGO_TARGET_DIR/debug sources=$ROOT/tests/fencing/workers
    local out=$CARGO_TARGET_DIR/fencing modules
    mkdir -p "$out"
    case $1 in
    python-*) echo "$FENCING_PYTHON $sources/worker.py ${1#python-}" ;;
    node)
        modules=$(node_tools fencing pg@8.23.1) &&
            echo "env NODE_PATH=$modules FAIRLOCK_NODE_ADDON=$build/libfairlock_node.so" \
                "node --unhandled-rejections=strict $sources/worker.mjs"
        ;;
    *) echo "unknown worker: $1" >&2 && return 64 ;;
    esac
}
