#!/usr/bin/env bash
# Decides when each of the SUITES runs. "Scheduling" in tests/README.md describes the classes.
# Source this file after suites.sh and report.sh.

# These run the dev build, and spend much of their time waiting for timers. Several run at a time.
# The longest come first, so that the lanes end together.
WAITING=(docs processes python fencing rust go chaos java conformance admin deployment c node)
# The upper limit protects a container whose CPU quota is far below its number of cores.
WAITING_LANES=$((CORES < 4 ? CORES + 1 : 5))
# These compile builds of their own at a low priority, beside each other and the waiting ones.
COMPUTING=(packages simulation)
# Every other suite but `style` runs alone, at the end.

# Prints those of the suites that were selected, one on each line.
among_selected() { # suite…
    local name
    for name; do ! selected "$name" || echo "$name"; done
}

# Runs a command in a subshell. Writes its start, its wall time and its CPU time to $LOGS/NAME.time.
timed() { # name, command…
    local TIMEFORMAT='%0R %0U %0S' start=$SECONDS status=0 seconds user system
    # Only the output of `time` goes to the file.
    { time { ("${@:2}") || status=$?; } 2>&4 4>&-; } 4>&2 2>"$LOGS/$1.time"
    read -r seconds user system <"$LOGS/$1.time"
    echo "$start $seconds $((user + system))" >"$LOGS/$1.time"
    return $status
}

# Runs a suite, and writes its numbers of passed and failed tests to $RESULTS/NAME.
run_suite() { # name
    local log=$LOGS/$1.log started=$SECONDS status=0 passed failed
    # Skipped tests append their reason to this file.
    local -x FAIRLOCK_SKIPPED=$LOGS/$1.skipped
    echo "── $1 ($log)"
    timed "$1" "suite_${1//-/_}" </dev/null >"$log" 2>&1 || status=$?

    read -r passed failed <<<"$(count "$log")"
    if [ $((passed + failed)) = 0 ] && [ ! -s "$FAIRLOCK_SKIPPED" ]; then
        echo "no test ran" >>"$log"
        status=1
    fi
    [ "$status" = 0 ] || [ "$failed" != 0 ] || failed=1
    echo "$passed $failed" >"$RESULTS/$1"

    echo "   $1: $passed passed, $failed failed in $((SECONDS - started)) s"
    # An interrupted run never reaches the full report.
    [ "$failed" = 0 ] || print_failures "$log" | tail -n 20
    sed -En 's/^(reruns|replay with|report|older compiler): /   &/p' "$log" | awk '!seen[$0]++'
}

# Runs each of the suites that no other lane has started, unless the build has failed or the run
# was killed.
lane() { # suite…
    local name
    for name; do
        if [ -e "$LOGS/build.failed" ] || ! kill -0 $$ 2>/dev/null; then return; fi
        if (set -o noclobber && : >"$RESULTS/$name") 2>/dev/null; then run_suite "$name"; fi
    done
}

# Runs functions at the same time. Unlike a background job, a pipeline receives Ctrl+C.
side_by_side() { # function…
    # Some test runners exit normally after Ctrl+C, and the next suite would start.
    trap 'exit 130' INT
    if [ $# = 1 ]; then
        "$1"
    else
        { side_by_side "$1" >&3 3>&- | side_by_side "${@:2}" 3>&-; } 3>&1
    fi
}

# Builds everything that the waiting suites run, so that none replaces a file that another is using.
build_for_waiting_suites() {
    local targets=()
    if selected rust processes; then targets=(--tests); fi

    if selected "${HEAVY[@]}"; then
        cargo build "${WORKSPACE[@]}" --lib --bins --examples "${targets[@]}"
    else
        build "${targets[@]}"
    fi
}

waiting_lane() {
    local names
    mapfile -t names < <(among_selected "${WAITING[@]}")
    BUILD=no lane "${names[@]}"
}

# `style` and the build both hold Cargo's lock on the dev build, so they precede the lanes.
run_waiting_suites() {
    ! selected style || lane style
    selected "${WAITING[@]}" || return 0

    if [ "${BUILD:-yes}" != no ]; then
        echo "── build"
        if ! timed build build_for_waiting_suites 2>&1 | tee "$LOGS/build.log"; then
            echo "── the build failed with the errors above"
            touch "$LOGS/build.failed"
        fi
    fi

    local lanes=()
    while [ "${#lanes[@]}" -lt "$WAITING_LANES" ]; do lanes+=(waiting_lane); done
    side_by_side "${lanes[@]}"
}

computing_lane() {
    local names
    mapfile -t names < <(among_selected "${COMPUTING[@]}")
    lane "${names[@]}"
}

run_suites() {
    side_by_side run_waiting_suites computing_lane computing_lane
    lane "${SUITES[@]}"
}
