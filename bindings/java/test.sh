#!/usr/bin/env bash
# Builds the JNI library and runs the tests of all modules. Arguments are passed to Maven, for
# example `-pl fairlock -Dtest=ClientTest -DskipITs`.
#
# FAIRLOCK_PROFILE     cargo profile of the library: dev (default) or release
# FAIRLOCK_RECENT_JDK  a JDK with virtual threads (default: the latest in /usr/lib/jvm)
set -euo pipefail
cd "$(dirname "$0")"
# shellcheck source=packaging/common.sh
. ../../packaging/common.sh

# Prints the home of the latest installed JDK, if it is 21 or later.
recent_jdk() {
    { grep -sE '^JAVA_VERSION="(2[1-9]|[3-9][0-9])' /usr/lib/jvm/*/release || :; } |
        sort -t'"' -k2 | sed -n '$s|/release:.*||p'
}

build_workspace
FAIRLOCK_TEST_PYTHON=$(BUILD=no ../python/test.sh --install)
FAIRLOCK_RECENT_JDK=${FAIRLOCK_RECENT_JDK:-$(recent_jdk)}
export FAIRLOCK_TEST_PYTHON FAIRLOCK_RECENT_JDK FAIRLOCK_PROFILE=${FAIRLOCK_PROFILE:-dev}

# Isolate the tests from the caller's configuration.
unset FAIRLOCK_{SERVERS,NAMESPACE,SECRET,SECRET_FILE,TLS,CA_FILE,CERT_FILE,KEY_FILE,SERVER_NAME}
rm -rf ./*/target/*-reports
status=0
BUILD=no maven verify --fail-at-end "$@" || status=$?

python3 - <<'PY'
import glob, os
from xml.etree import ElementTree

passed = failed = 0
for report in glob.glob("*/target/*-reports/TEST-*.xml"):
    for test in ElementTree.parse(report).iter("testcase"):
        if test.find("skipped") is not None:
            with open(os.environ.get("FAIRLOCK_SKIPPED", "/dev/stderr"), "a") as skipped:
                print(f"java: {test.get('name')}: {test.find('skipped').get('message')}", file=skipped)
        elif test.find("failure") is None and test.find("error") is None:
            passed += 1
        else:
            failed += 1
print(f"java: {passed} passed, {failed} failed")
PY
exit $status
