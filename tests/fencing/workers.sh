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
    go | go-*)
        "$ROOT/bindings/go/generate.sh" >&2 &&
            go -C "$sources/go" build -tags libsqlite3 -o "$out/worker-go" >&2 &&
            words "$out/worker-go" "$1"
        ;;
    node*)
        local directory=$out/$1 packages=(pg@8.23.1)
        case $1 in
        node-prisma) packages+=({prisma,@prisma/client,@prisma/adapter-pg}@7.10.1) ;;
        node-drizzle) packages+=(drizzle-orm@0.45.4 @electric-sql/pglite@0.6.4) ;;
        node-knex) packages+=(knex@3.3.0 mysql2@3.27.0) ;;
        esac
        # Prisma would download its migration engine, which is not on npm and is not needed.
        modules=$(npm_config_ignore_scripts=true node_tools "fencing${1#node}" "${packages[@]}") || return

        # An ES module finds only the packages beside it.
        mkdir -p "$directory" && ln -sfn "$modules" "$directory/node_modules" &&
            cp "$ROOT"/examples/fencing/*.mjs "$directory" || return

        if [ "$1" = node-prisma ]; then
            cat "$sources/header.prisma" "$ROOT/examples/fencing/schema.prisma" >"$directory/schema.prisma" &&
                CHECKPOINT_DISABLE=1 PRISMA_SCHEMA_ENGINE_BINARY=/bin/true \
                    "$modules/.bin/prisma" generate --schema "$directory/schema.prisma" >&2 || return
        fi
        words env "NODE_PATH=$modules" "FAIRLOCK_NODE_ADDON=$build/libfairlock_node.so" \
            "WORKER_DIRECTORY=$directory" node --unhandled-rejections=strict "$sources/worker.mjs"
        ;;
    java-*)
        local java=$ROOT/bindings/java jars=$out/java.classpath
        # The list can outlive Maven's repository, which has the jars.
        { [ "$jars" -nt "$sources/pom.xml" ] && tr : '\0' <"$jars" | xargs -0 ls &>/dev/null; } ||
            mvn --batch-mode --quiet --file "$sources/pom.xml" -Dmdep.outputFile="$jars" \
                -Dmdep.regenerateFile validate org.apache.maven.plugins:maven-dependency-plugin:3.11.0:build-classpath >&2 ||
            return

        # javac is much faster than Maven.
        javac -J-XX:TieredStopAtLevel=1 -proc:none -d "$out/$1" -cp "$(<"$jars")" \
            "$java"/fairlock/src/main/java/io/fairlock/*.java "$sources/Worker.java" \
            "$java"/*-starter/src/main/java/io/fairlock/spring/{FencedTransactionTemplate,OpenInView,Transactions}.java >&2 &&
            words java -XX:TieredStopAtLevel=1 -XX:+UseSerialGC --enable-native-access=ALL-UNNAMED \
                "-Dfairlock.native.path=$build/libfairlock_java.so" -cp "$out/$1:$(<"$jars")" Worker "${1#java-}"
        ;;
    rust-sqlx)
        cargo build --quiet --locked --manifest-path "$sources/rust/Cargo.toml" --target-dir "$out/rust" >&2 &&
            words "$out/rust/debug/worker-sqlx"
        ;;
    *) echo "unknown worker: $1" >&2 && return 64 ;;
    esac
}
