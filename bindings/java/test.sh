#!/usr/bin/env bash
# Builds the JNI library and runs the tests of all modules. Arguments are passed to Maven, for
# example `-pl fairlock -Dtest=ClientTest -DskipITs`.
#
# FAIRLOCK_PROFILE  cargo profile of the library: dev (default) or release
# QUICK=yes         test only the client module, and not its packed jar
set -euo pipefail
cd "$(dirname "$0")"
# shellcheck source=packaging/common.sh
. ../../packaging/common.sh

build_workspace
if [ "${QUICK:-}" = yes ]; then
    set -- -DskipITs --projects fairlock "$@"
elif has_toolchain python java; then
    FAIRLOCK_TEST_PYTHON=$(BUILD=no ../python/test.sh --install)
fi
export FAIRLOCK_TEST_PYTHON FAIRLOCK_PROFILE=${FAIRLOCK_PROFILE:-dev}

rm -rf ./*/target/*-reports
status=0
BUILD=no maven verify --fail-at-end "$@" || status=$?

shopt -s nullglob
awk -F'"' '
    /^ *<testcase / { total++; name = $2; counted = 0 }
    /^ *<(failure|error)[ >\/]/ && !counted++ { failed++ }
    /^ *<skipped[ >\/]/ { skipped++; print "java: " name ": " $2 >>list }
    END { printf "java: %d passed, %d failed\n", total - failed - skipped, failed }
' list="${FAIRLOCK_SKIPPED:-/dev/stderr}" ./*/target/*-reports/TEST-*.xml </dev/null
exit $status
