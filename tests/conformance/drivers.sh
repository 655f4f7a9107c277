#!/usr/bin/env bash
# Builds the drivers. Source this file after packaging/common.sh, and call build_workspace first.

# shellcheck disable=SC2034 # Used by ./run.
LANGUAGES=(rust go java java-async python python-asyncio node c)

words() { printf '%s\n' "$@"; }

# Builds the driver of a language, and prints its command with one argument on each line.
driver_command() { # language, suite (default: conformance), output directory (default: the suite)
    local suite=${2:-conformance} build=$CARGO_TARGET_DIR/debug
    local sources=$ROOT/tests/$suite/drivers out=$CARGO_TARGET_DIR/${3:-$suite} python mode=sync
    mkdir -p "$out"

    case $1 in
    rust) echo "$build/$suite-driver" ;;
    go)
        "$ROOT/bindings/go/generate.sh" >&2 &&
            go -C "$ROOT/bindings/go" build -o "$out/driver-go" "$sources/driver.go" >&2 &&
            echo "$out/driver-go"
        ;;
    java | java-async)
        local main=$ROOT/bindings/java/fairlock/src/main/java/io annotations
        [ "$1" = java ] || mode=async
        # javac is much faster than Maven.
        annotations=$(maven_jar org.jspecify:jspecify:1.0.1) &&
            javac -J-XX:TieredStopAtLevel=1 -XDstringConcat=inline -d "$out/$1" \
                -cp "$annotations" "$main"/fairlock/*.java "$sources/Driver.java" >&2 &&
            words java -Xcheck:jni -XX:TieredStopAtLevel=1 -XX:+UseSerialGC --enable-native-access=ALL-UNNAMED \
                -XX:ActiveProcessorCount=8 \
                "-Dfairlock.native.path=$build/libfairlock_java.so" -cp "$out/$1" Driver "$mode"
        ;;
    python | python-asyncio)
        [ "$1" = python ] || mode=asyncio
        python=$(BUILD=no "$ROOT/bindings/python/test.sh" --install) &&
            words "$python" -X dev -W error "$sources/driver.py" "$mode"
        ;;
    node) words env "FAIRLOCK_NODE_ADDON=$build/libfairlock_node.so" node --unhandled-rejections=strict "$sources/driver.mjs" ;;
    c)
        cc -std=c23 -Wall -Wextra -Werror -I"$ROOT/bindings/c/include" "$sources/driver.c" \
            "$build/libfairlock_c.a" -o "$out/driver-c" -lgcc_s -lutil -lrt -lpthread -lm -ldl >&2 &&
            echo "$out/driver-c"
        ;;
    esac
}
