#!/usr/bin/env bash
# Counts the tests in the suites' logs, and prints the results. Works with macOS's Bash 3.2.

# Prints the passed and failed totals from the summary lines in a log.
count() { # log
    awk '
        { gsub(/\033\[[0-9;]*m/, "") }
        /^(#|ℹ) pass [0-9]+$/ { passed += $3 }             # node --test
        /^(#|ℹ) fail [0-9]+$/ { failed += $3 }
        /^ *Summary \[/ ||                                 # nextest
        /^test result: / ||                                # cargo test
        /^(=+ )?([0-9]+ [a-z]+,? )+in [0-9.]+s/ ||         # pytest
        /^([A-Za-z0-9_-]+: )?[0-9]+ passed, [0-9]+ failed$/ {
            for (i = 1; i < NF; i++) {
                if ($(i + 1) ~ /^passed/) passed += $i
                if ($(i + 1) ~ /^(failed|timed|error)/) failed += $i
            }
        }
        END { print passed + 0, failed + 0 }' "$1"
}

print_failures() { awk -f tests/runner/failures.awk "$1"; }

# Prints the command that runs one test of a suite, if there is one.
one_test_command() { # suite
    case $1 in
    rust | processes | load) echo "cargo test ${WORKSPACE[*]} --tests NAME" ;;
    simulation) echo "cargo test ${OPTIMIZED[*]} --tests NAME -- --include-ignored" ;;
    python) echo "bindings/python/test.sh -k NAME" ;;
    node) echo "bindings/node/test.sh --test-name-pattern 'NAME' test/FILE.test.mjs" ;;
    go) echo "bindings/go/test.sh -run NAME" ;;
    java) echo "bindings/java/test.sh -pl fairlock -DskipITs -Dtest=CLASS#METHOD # in the client module" ;;
    c) echo "bindings/c/test.sh PROGRAM" ;;
    conformance) echo "tests/conformance/run --scenario NAME --only LANGUAGE" ;;
    busy | docs | fencing | recipes) echo "tests/$1/run -k NAME" ;;
    deployment) echo "tests/packaging/deployment/run -k NAME" ;;
    esac
}

report_failures() { # suite
    local log=$LOGS/$1.log replay
    [ -e "$log" ] || { echo "── $1 did not start" && return; }
    echo "── failures of $1"
    print_failures "$log"
    echo "   log: $log"
    replay=$(sed -n '/^replay with: /{s///p;q}' "$log")
    echo "   to run the suite again: ${replay:-tests/run $1}"
    one_test_command "$1" | sed 's/^/   to run one test: /'
}

# Prints the idle and the total time of all cores since the boot, in ticks.
cpu_ticks() { awk '$1 == "cpu" { print $5 + $6, $2 + $3 + $4 + $5 + $6 + $7 + $8 + $9 }' /proc/stat; }

# Prints the length of the run, and how much of the machine's CPU time was used during it.
report_time() { # the output of cpu_ticks at the start
    local idle_before total_before idle total
    read -r idle_before total_before <<<"$1"
    read -r idle total <<<"$(cpu_ticks)"
    idle=$((idle - idle_before))
    total=$((total - total_before))
    echo "── $SECONDS s in total, with $CORES cores $((total > 0 ? 100 - 100 * idle / total : 0))% busy"
}

# Prints the table of the suites, their failures and the skipped tests. Fails if the run has failed.
report() {
    local name passed failed start seconds cpu total_passed=0 total_failed=0 broken=()
    local row='   %-17s %7s %7s %7s %7s %7s\n'
    # shellcheck disable=SC2059 # The rows share their format.
    {
        printf "$row" "" start wall CPU passed failed
        if read -r start seconds cpu 2>/dev/null <"$LOGS/build.time"; then
            printf "$row" build "$start s" "$seconds s" "$cpu s" "" ""
        fi
        for name in "${SUITES[@]}"; do
            # A file is missing or empty if the suite did not start, or its lane was killed.
            read -r passed failed 2>/dev/null <"$RESULTS/$name" || passed=0 failed=1
            read -r start seconds cpu 2>/dev/null <"$LOGS/$name.time" || start="?" seconds="?" cpu="?"
            printf "$row" "$name" "$start s" "$seconds s" "$cpu s" "$passed" "$failed"

            total_passed=$((total_passed + passed))
            total_failed=$((total_failed + failed))
            [ "$failed" = 0 ] || broken+=("$name")
        done
    }

    for name in "${broken[@]}"; do report_failures "$name"; done
    if [ -e "$LOGS/build.failed" ]; then
        echo "── errors of the build ($LOGS/build.log)"
        print_failures "$LOGS/build.log"
    fi

    local skipped=$LOGS/skipped
    cat "$LOGS"/*.skipped >"$skipped" 2>/dev/null
    if [ -s "$skipped" ]; then
        echo "skipped, $(wc -l <"$skipped") times:"
        sort "$skipped" | uniq -c
        if [ "$STRICT" = yes ]; then
            total_failed=$((total_failed + $(wc -l <"$skipped")))
            broken+=("(skipped tests)")
        fi
    fi

    if [ "$QUICK" = yes ]; then
        echo "not run: the slow tests, such as Raft's and all of Spring's; to run them: tests/run standard simulation processes load valgrind"
    fi
    [ "${#broken[@]}" = 0 ] || echo "broken: ${broken[*]}"
    echo "$total_passed passed, $total_failed failed"
    [ "$total_failed" = 0 ] && [ "$total_passed" -gt 0 ]
}
