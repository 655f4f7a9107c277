#!/usr/bin/env bash
# Builds the workers, which holders.py describes. Source this file after packaging/common.sh.

words() { printf '%s\n' "$@"; }

# Builds a worker, and prints its command without the database's URL, one argument on each line.
worker_command() { # worker
    local build=$CARGO_TARGET_DIR/debug sources=$ROOT/tests/fencing/workers
    local out=$CARGO_TARGET_DIR/fencing modules
    mkdir -p "$out"
    case $1 in
    python-*) words "$FENCING_PYTHON" "$sources/worker.py" "${1#python-}" ;;
    go)
        "$ROOT/bindings/go/generate.sh" >&2 &&
            go -C "$sources/go" build -tags libsqlite3 -o "$out/worker-go" >&2 &&
            echo "$out/worker-go"
        ;;
    node)
        modules=$(node_tools fencing pg@8.23.1) &&
            words env "NODE_PATH=$modules" "FAIRLOCK_NODE_ADDON=$build/libfairlock_node.so" \
                node --unhandled-rejections=strict "$sources/worker.mjs"
        ;;
    java-*)
        local java=$ROOT/bindings/java jars=$out/java.classpath
        [ "$jars" -nt "$sources/pom.xml" ] ||
            mvn --batch-mode --quiet --file "$sources/pom.xml" -Dmdep.outputFile="$jars" \
                -Dmdep.regenerateFile org.apache.maven.plugins:maven-dependency-plugin:3.11.0:build-classpath >&2 ||
            return
        # javac is much faster than Maven.
        javac -J-XX:TieredStopAtLevel=1 -encoding UTF-8 -proc:none -d "$out/$1" -cp "$(<"$jars")" \
            "$java"/fairlock/src/main/java/io/fairlock/*.java "$sources/Worker.java" \
            "$java"/*-starter/src/main/java/io/fairlock/spring/{FencedTransactionTemplate,OpenInView,Transactions}.java >&2 &&
            words java -XX:TieredStopAtLevel=1 -XX:+UseSerialGC --enable-native-access=ALL-UNNAMED \
                "-Dfairlock.native.path=$build/libfairlock_java.so" -cp "$out/$1:$(<"$jars")" Worker "${1#java-}"
        ;;
    *) echo "unknown worker: $1" >&2 && return 64 ;;
    esac
}
