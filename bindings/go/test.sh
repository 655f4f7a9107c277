#!/usr/bin/env bash
# Generates the session's Go code, and runs the tests of the client and its examples with the race
# detector. Arguments are passed to `go test`. BUILD=no uses the server in the target directory.
# QUICK=yes omits the race detector, with which Go compiles the generated code a second time,
# and the recipe that downloads OpenTelemetry.
set -euo pipefail
# shellcheck source=packaging/common.sh
. "$(dirname "$0")/../../packaging/common.sh"
cd "$ROOT"

build_workspace
bindings/go/generate.sh
log=$(mktemp)
trap 'rm "$log"' EXIT
# `tests/run style` runs go vet, which takes long on the generated code.
options=(-count 1 -v -vet off)
modules=(bindings/go bindings/go/tests examples/go)
[ "${QUICK:-}" = yes ] || options+=(-race) modules+=(examples/go/otellock)
status=0
for module in "${modules[@]}"; do
    go -C "$module" test "${options[@]}" "$@" ./... 2>&1 | tee -a "$log" |
        grep -v '^=== ' || status=1
done
if [ $status != 0 ]; then
    echo "failures:"
    # Counting needs -v, which mixes the output of all tests. Print what `go test` would without it.
    awk '
        /^=== / { name = $3; next }
        /^ *--- FAIL/ { printf "%s\n%s", $0, output[$3]; next }
        /^ *--- |^(ok|\?) |^PASS$/ { name = ""; next }
        /^(panic|fatal error): |^FAIL/ { name = "" }
        name != "" { output[name] = output[name] $0 "\n"; next }
        { print }
    ' "$log"
fi
echo "go: $(grep -c -- '--- PASS' "$log") passed, $(grep -c -- '--- FAIL' "$log") failed"
exit $status
