// Command linearizability checks the calls of a chaos run with Porcupine.
//
// Usage:
//
//	go run . CALLS.jsonl
//
// For each key whose calls are not linearizable, it writes a visualization beside that file.
// See README.md.
package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"maps"
	"math"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/anishathalye/porcupine"
)

// timeout limits the search for each key. A key without a verdict fails the check.
const timeout = time.Minute

// A call is one line of the history. Times are nanoseconds on the machine's monotonic clock.
type call struct {
	Worker   int
	Key      string
	Method   method
	Token    uint64 // The argument of renew, attach, evict and release.
	Result   result
	Invoked  int64
	Returned int64
}

type method string

const (
	acquire method = "acquire"
	try     method = "try"
	inspect method = "inspect"
	renew   method = "renew"
	attach  method = "attach"
	evict   method = "evict"
	release method = "release"
)

// invalidatesToken reports whether a successful call makes the token that it is given stale.
func (m method) invalidatesToken() bool {
	return m == release || m == attach || m == evict
}

type result struct {
	Kind  kind
	Token uint64 // The new token if granted, and the holder's if heldBy.
}

// A kind is an outcome of a call. README.md lists the methods that have each.
type kind string

const (
	granted kind = "granted"
	heldBy  kind = "held_by"
	free    kind = "free"
	evicted kind = "evicted"
	stale   kind = "stale"
	gone    kind = "gone"
	failed  kind = "failed"
)

// model adapts step to Porcupine. A call contains its result, so operations have no output.
var model = porcupine.Model{
	Init: func() any { return state{status: ended} },
	Step: func(s, input, _ any) (bool, any) { return step(s.(state), input.(call)) },
	DescribeOperation: func(input, _ any) string {
		c := input.(call)
		return fmt.Sprintf("%s(%d) → %s %d", c.Method, c.Token, c.Result.Kind, c.Result.Token)
	},
	DescribeState: func(s any) string { return fmt.Sprint(s) },
}

func main() {
	log.SetFlags(0)
	if len(os.Args) != 2 {
		log.Fatal("usage: linearizability CALLS.jsonl")
	}

	calls, err := readCalls(os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	if err := check(calls, filepath.Dir(os.Args[1])); err != nil {
		log.Fatal(err)
	}
	if err := checkCoverage(calls); err != nil {
		log.Fatal(err)
	}
	fmt.Printf("linearizable: %d calls\n", len(calls))
}

func readCalls(path string) ([]call, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer file.Close()

	decoder := json.NewDecoder(file)
	decoder.DisallowUnknownFields()

	var calls []call
	for {
		var c call
		err := decoder.Decode(&c)
		if err == io.EOF {
			return calls, nil
		}
		if err != nil {
			return nil, fmt.Errorf("%s: call %d: %w", path, len(calls)+1, err)
		}
		calls = append(calls, c)
	}
}

// check returns an error for each key whose calls are not linearizable, and writes its
// visualization to directory.
func check(calls []call, directory string) error {
	histories := historiesByKey(calls)

	var errs []error
	for _, key := range slices.Sorted(maps.Keys(histories)) {
		verdict, info := porcupine.CheckOperationsVerbose(model, histories[key], timeout)
		if verdict == porcupine.Ok {
			continue
		}

		problem := "not linearizable"
		if verdict == porcupine.Unknown {
			problem = "no verdict in " + timeout.String()
		}
		path := filepath.Join(directory, key+".html")
		errs = append(errs, fmt.Errorf("%s: key %s, see %s", problem, key, path))

		if err := porcupine.VisualizePath(model, info, path); err != nil {
			errs = append(errs, err)
		}
	}
	return errors.Join(errs...)
}

// historiesByKey splits the calls, which is sound because linearizability is a local property.
func historiesByKey(calls []call) map[string][]porcupine.Operation {
	histories := make(map[string][]porcupine.Operation)
	for _, c := range calls {
		operation := porcupine.Operation{
			ClientId: c.Worker,
			Input:    c,
			Call:     c.Invoked,
			Return:   c.Returned,
		}

		// A failed release, attach or eviction may take effect at any later time. If it never has,
		// Porcupine orders it after all other calls.
		if c.Result.Kind == failed && c.Method.invalidatesToken() {
			operation.Return = math.MaxInt64
		}
		histories[c.Key] = append(histories[c.Key], operation)
	}
	return histories
}

// checkCoverage rejects a history in which some method never succeeded. Errors and refusals are
// nearly always linearizable, so they prove little.
func checkCoverage(calls []call) error {
	successes := map[method]kind{
		acquire: granted,
		try:     granted,
		inspect: heldBy,
		renew:   heldBy,
		attach:  granted,
		evict:   evicted,
		release: gone,
	}

	for m, success := range successes {
		succeeded := func(c call) bool { return c.Method == m && c.Result.Kind == success }
		if !slices.ContainsFunc(calls, succeeded) {
			return fmt.Errorf("inconclusive: no call of %s has succeeded", m)
		}
	}
	return nil
}
