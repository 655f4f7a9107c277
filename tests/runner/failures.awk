# Prints the failures in a suite's log, as its test runners report them. If something failed without
# such a report, as a linter or a build does, prints the last lines of its output instead.

BEGIN { TAIL = 120 }

function print_tail(    number) {
    for (number = NR - TAIL + 1; number <= NR; number++) if (number > previous_end) print line[number]
}

# Called at the totals of a runner. A suite can have several.
function end_runner(failed) {
    if (failed && !in_report) print_tail()
    if (failed || in_report) explained = 1
    in_report = 0
    previous_end = NR
}

{
    gsub(/\033\[[0-9;]*m/, "")
    line[NR] = $0
    delete line[NR - TAIL]
}

# With --nocapture, a panic comes before cargo's report, which then has only the names.
/^thread .* panicked at / && !in_report { panicked_at = NR }
/^failures:$/ && !in_report && panicked_at > previous_end { print_tail() }

/^ *Summary \[.*(failed|timed out)/ ||  # nextest
/^failures:$/ ||                        # cargo test, and test.sh of C and Go
/^=+ (ERRORS|FAILURES) =+$/ ||          # pytest
/^✖ failing tests:$/ ||                 # node --test
/^✗ / { in_report = 1 }                 # conformance

# Maven continues with other modules after its report.
/^\[ERROR\] (Failures|Errors|COMPILATION ERROR ):/ { in_report = maven = 1 }

in_report && (!maven || /^\[ERROR\]/) { print }

# These runners always have a report if a test failed.
/^error: test run failed/ || /^test result: / || /^(=+ )?([0-9]+ [a-z]+,? )+in [0-9.]+s/ { end_runner(0) }
/^ *process didn't exit successfully: .*signal/ && !in_report { end_runner(1) } # a crash in cargo test
/^([A-Za-z0-9_-]+: )?[0-9]+ passed, [0-9]+ failed$/ { end_runner($(NF - 1) > 0) }

END {
    previous_end = 0
    if (!explained && !in_report) print_tail()
}
