// The Go conformance driver. See ../README.md for the commands.
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/url"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"fairlock.example/fairlock"
)

const asciiDelete = 0x7f

// errScope is the error with which fail_scope leaves a scope.
var errScope = errors.New("scope")

var clientOptions = []string{
	"servers=", "url_prefix=", "namespace=", "name=", "secret=", "ca_file=",
	"connect_timeout=", "retry_for=", "follow_redirects=", "log=",
}

var callOptions = []string{
	"lease=", "wait=", "deadline=", "keep_alive", "min_hold=", "max_hold=",
	"release_after_disconnect=", "shared", "limit=", "weight=", "value=", "cancellable",
}

// A run is the state of one scenario.
type run struct {
	id     string
	client *fairlock.Client

	// These maps have the operation's name as their key.
	locks   sync.Map // *fairlock.Lock
	cancels sync.Map // context.CancelFunc
	scopes  sync.Map // the func() error that ends a scope
}

// A command is a parsed line, without its run ID.
type command struct {
	verb, op  string
	arguments []string
	// options also has each flag, with an empty value.
	options map[string]string
}

// A startContext reports when a call starts to wait. The client calls Done for that, once it has
// queued the request.
type startContext struct {
	context.Context
	started func()
}

func (c startContext) Done() <-chan struct{} {
	c.started()
	return c.Context.Done()
}

// A keyLog reports the warnings about one key. The embedded handler supplies the other methods.
type keyLog struct {
	slog.Handler
	run *run
	key string
}

func (keyLog) Enabled(_ context.Context, level slog.Level) bool { return level == slog.LevelWarn }

func (l keyLog) Handle(_ context.Context, record slog.Record) error {
	attrs := map[string]string{}
	for attr := range record.Attrs {
		attrs[attr.Key] = attr.Value.String()
	}

	if attrs["key"] == l.key {
		l.run.report("log", attrs["event"]+" "+strings.TrimPrefix(record.Message, "fairlock: "))
	}
	return nil
}

func main() {
	// Scenarios lose locks on purpose.
	slog.SetDefault(slog.New(slog.DiscardHandler))

	runs := map[string]*run{}
	fmt.Println("ready")

	lines := bufio.NewScanner(os.Stdin)
	for lines.Scan() {
		// A line is "run_id verb op argument...".
		words := strings.Split(lines.Text(), " ")
		id := words[0]
		verb := words[1]
		if verb == "exit" {
			os.Exit(0)
		}

		r := runs[id]
		if r == nil {
			r = &run{id: id}
			runs[id] = r
		}

		if verb == "end" {
			delete(runs, id)
			if r.client != nil {
				go r.end()
			}
			continue
		}

		r.handle(verb, words[2], words[3:])
	}
}

// handle starts or cancels the operation op. The words are its operands and options.
func (r *run) handle(verb, op string, words []string) {
	unknown := unknownOption(verb, words)
	switch {
	case unknown != "":
		r.report(op, "unknown option "+unknown)
	case verb == "cancel":
		cancel, _ := r.cancels.Load(op)
		cancel.(context.CancelFunc)()
	default:
		r.start(parse(verb, op, words))
	}
}

// end closes the client and releases its locks, which would keep the session running.
func (r *run) end() {
	r.client.Close()
	for _, exit := range r.scopes.Range {
		go exit.(func() error)()
	}
	for _, lock := range r.locks.Range {
		go lock.(*fairlock.Lock).Release(context.Background())
	}
}

// unknownOption returns the first word after the verb's operands that is not an option, or "".
func unknownOption(verb string, words []string) string {
	operands := 1
	known := callOptions
	switch verb {
	case "open":
		operands = 0
		known = clientOptions
	case "attach", "campaign", "evict_token", "token":
		operands = 2
	}

	for at, word := range words {
		if at < operands || word == "" {
			continue
		}
		// The name of an option includes its "=", which distinguishes it from a flag.
		name := strings.SplitAfter(word, "=")[0]
		if !slices.Contains(known, name) {
			return word
		}
	}
	return ""
}

func parse(verb, op string, words []string) command {
	c := command{verb: verb, op: op, options: map[string]string{}}
	for _, word := range words {
		name, value, isOption := strings.Cut(word, "=")
		c.options[name] = value
		if !isOption {
			c.arguments = append(c.arguments, word)
		}
	}
	return c
}

func (c command) key() string { return decode(c.arguments[0]) }

func (c command) token() uint64 {
	token, _ := strconv.ParseUint(c.arguments[1], 10, 64)
	return token
}

func (c command) has(name string) bool {
	_, ok := c.options[name]
	return ok
}

// number returns the value of an option, or zero if it is absent.
func (c command) number(name string) int {
	number, _ := strconv.Atoi(c.options[name])
	return number
}

func (c command) duration(name string) time.Duration {
	return time.Duration(c.number(name)) * time.Millisecond
}

// lockOptions returns the options that the command has. Their order does not matter.
func (c command) lockOptions() []fairlock.Option {
	all := map[string]fairlock.Option{
		"lease":      fairlock.Lease(c.duration("lease")),
		"wait":       fairlock.Wait(c.duration("wait")),
		"deadline":   fairlock.Deadline(time.Now().Add(c.duration("deadline"))),
		"keep_alive": fairlock.KeepAlive(),
		"min_hold":   fairlock.MinHold(c.duration("min_hold")),
		"max_hold":   fairlock.MaxHold(c.duration("max_hold")),
		"shared":     fairlock.Shared(),
		"limit":      fairlock.Limit(c.number("limit")),
		"weight":     fairlock.Weight(c.number("weight")),
		"value":      fairlock.Value(decode(c.options["value"])),

		"release_after_disconnect": fairlock.ReleaseAfterDisconnect(c.duration("release_after_disconnect")),
	}

	var given []fairlock.Option
	for name, option := range all {
		if c.has(name) {
			given = append(given, option)
		}
	}
	return given
}

func (r *run) report(op, text string) { fmt.Println(r.id, op, text) }

// start returns once the command has sent its request or finished, which keeps the order of calls.
func (r *run) start(c command) {
	ctx, cancel := context.WithCancel(context.Background())
	r.cancels.Store(c.op, cancel)

	started := make(chan struct{})
	proceed := sync.OnceFunc(func() { close(started) })
	go func() {
		defer proceed()
		text, err := r.execute(startContext{Context: ctx, started: proceed}, c)
		if err != nil {
			text = formatError(err)
		}
		if text != "" {
			r.report(c.op, text)
		}
	}()
	<-started
}

// execute runs a command, and returns the text to report. An error takes precedence over the text.
// The text is empty if the command has already reported its result.
func (r *run) execute(ctx startContext, c command) (string, error) {
	options := c.lockOptions()
	granted := func(lock *fairlock.Lock, err error) (string, error) {
		if lock == nil {
			// The call failed, or it was a try that found the key held.
			return "none", err
		}
		r.granted(c.op, lock)
		return "", nil
	}

	switch c.verb {
	case "open":
		return "open", r.open(c)
	case "acquire":
		return granted(r.client.Acquire(ctx, c.key(), options...))
	case "try":
		lock, _, err := r.client.TryAcquire(ctx, c.key(), options...)
		return granted(lock, err)
	case "acquire_all":
		return granted(r.client.AcquireAll(ctx, strings.Split(c.key(), ","), options...))
	case "attach":
		return granted(r.client.Attach(ctx, c.key(), c.token(), options...))
	case "campaign":
		value := decode(c.arguments[1])
		return granted(r.client.Election(c.key()).Campaign(ctx, value, options...))
	case "enter_scope":
		return r.enterScope(ctx, c)
	case "locked":
		locked, err := r.client.Locked(ctx, c.key())
		return fmt.Sprint("locked ", locked), err
	case "evict":
		evicted, err := r.client.Evict(ctx, c.key())
		return fmt.Sprint("evicted ", evicted), err
	case "evict_token":
		evicted, err := r.client.EvictToken(ctx, c.key(), c.token())
		return fmt.Sprint("evicted ", evicted), err
	case "force_release":
		released, err := r.client.ForceRelease(ctx, c.key())
		return fmt.Sprint("released ", released), err
	case "leader":
		leader, err := r.client.Election(c.key()).Leader(ctx)
		return formatLeader(leader), err
	case "observe":
		for leader, err := range r.client.Election(c.key()).Observe(ctx) {
			if err != nil {
				return "", err
			}
			r.report(c.op, formatLeader(leader))
		}
		return "unreachable", nil
	case "close":
		// Close takes no context, so it cannot signal that it has started.
		ctx.started()
		return "closed", r.client.Close()
	}

	lock, _ := r.locks.Load(c.arguments[0])
	return r.executeOn(ctx, lock.(*fairlock.Lock), c)
}

// executeOn is like execute, for the commands that refer to a lock.
func (r *run) executeOn(ctx startContext, lock *fairlock.Lock, c command) (string, error) {
	switch c.verb {
	case "check":
		return "passed", lock.Err()
	case "fence":
		_, err := lock.FenceSQL(fairlock.SQLite)
		return "passed", err
	case "held":
		return fmt.Sprint("held ", lock.Err() == nil), nil
	case "remaining":
		return fmt.Sprint("remaining ", lock.Remaining().Milliseconds()), nil
	case "detach":
		return fmt.Sprint("token ", lock.Detach()), nil
	case "token":
		token, _ := lock.TokenFor(decode(c.arguments[1]))
		return fmt.Sprint("token ", token), nil
	case "renew":
		if c.has("lease") {
			return "renewed", lock.RenewFor(ctx, c.duration("lease"))
		}
		return "renewed", lock.Renew(ctx)
	case "release":
		err := lock.Release(ctx)
		if errors.Is(err, fairlock.ErrLockLost) || errors.Is(err, fairlock.ErrReleased) {
			return "released false", nil
		}
		return "released true", err
	case "wait_lost":
		select {
		case <-lock.Context().Done():
			return "ended " + endReason(lock), nil
		case <-ctx.Done():
			return "", ctx.Err()
		}
	case "exit_scope", "fail_scope":
		// The release at the end of a scope may block, so let the next command start.
		ctx.started()
		return "exited", r.leaveScope(ctx, lock, c)
	}
	return "unknown verb " + c.verb, nil
}

// leaveScope ends the scope that enter_scope began. Any other lock gets a scope that ends at once.
func (r *run) leaveScope(ctx context.Context, lock *fairlock.Lock, c command) error {
	if exit, ok := r.scopes.Load(c.arguments[0]); ok {
		return exit.(func() error)()
	}

	return lock.Do(ctx, func(context.Context, *fairlock.Lock) error {
		if c.verb == "fail_scope" {
			return errScope
		}
		return nil
	})
}

func (r *run) open(c command) (err error) {
	config := fairlock.Config{
		Servers:        c.options["url_prefix"] + c.options["servers"],
		Namespace:      c.options["namespace"],
		Name:           decode(c.options["name"]),
		Secret:         decode(c.options["secret"]),
		CAFile:         c.options["ca_file"],
		ConnectTimeout: c.duration("connect_timeout"),
		RetryFor:       c.duration("retry_for"),
		ListedOnly:     c.options["follow_redirects"] == "listed",
	}

	if c.options["retry_for"] == "0" {
		// Zero would select the default. Any negative value disables retries.
		config.RetryFor = -1
	}
	if c.has("log") {
		config.Logger = slog.New(keyLog{Handler: slog.DiscardHandler, run: r, key: c.options["log"]})
	}

	r.client, err = fairlock.New(config)
	return err
}

// granted stores a lock and reports its grant. It later reports a loss, too.
func (r *run) granted(op string, lock *fairlock.Lock) {
	r.locks.Store(op, lock)
	r.report(op, fmt.Sprint("granted ", encode(lock.Key()), " ", lock.Token()))
	context.AfterFunc(lock.Context(), func() {
		if reason := endReason(lock); reason != "released" {
			r.report(op, "lost "+reason)
		}
	})
}

// enterScope reports the grant from within Do, whose result belongs to exit_scope.
func (r *run) enterScope(ctx context.Context, c command) (string, error) {
	exit := make(chan struct{})
	exited := make(chan error)
	endScope := sync.OnceValue(func() error {
		close(exit)
		return <-exited
	})

	entered := false
	body := func(_ context.Context, lock *fairlock.Lock) error {
		entered = true
		r.scopes.Store(c.op, endScope)
		r.granted(c.op, lock)
		<-exit
		return nil
	}
	err := r.client.Do(ctx, c.key(), body, c.lockOptions()...)

	if !entered {
		return "", err
	}
	exited <- err
	return "", nil
}

// endReason returns why a lock that has ended was lost, or "released".
func endReason(lock *fairlock.Lock) string {
	if loss, ok := errors.AsType[*fairlock.Error](context.Cause(lock.Context())); ok {
		return string(loss.Reason)
	}
	return "released"
}

func formatLeader(leader *fairlock.Leader) string {
	if leader == nil {
		return "leader none"
	}
	return fmt.Sprint("leader ", leader.Token, " ", encode(leader.Value))
}

func formatError(err error) string {
	details, _ := errors.AsType[*fairlock.Error](err)
	switch {
	case errors.Is(err, errScope):
		return "error scope"
	case errors.Is(err, context.Canceled):
		return "error cancelled"
	case errors.Is(err, fairlock.ErrRefused):
		return "error refused " + details.Code
	case errors.Is(err, fairlock.ErrLockLost):
		return "error lock_lost " + string(details.Reason)
	case errors.Is(err, fairlock.ErrWaitTimeout) && details.Holder != nil:
		holder := details.Holder
		return fmt.Sprintf("error wait_timeout %s %s %d %d",
			holder.Key, holder.Name, holder.Age.Milliseconds(), details.Position)
	}

	names := map[error]string{
		fairlock.ErrWaitTimeout:        "wait_timeout",
		fairlock.ErrConnectionFailed:   "connection_failed",
		fairlock.ErrReleaseUnconfirmed: "release_unconfirmed",
		fairlock.ErrClosed:             "closed",
		fairlock.ErrInvalidArgument:    "invalid_argument",
		fairlock.ErrReleased:           "invalid_argument",
	}
	for kind, name := range names {
		if errors.Is(err, kind) {
			return "error " + name
		}
	}
	return "error " + err.Error()
}

func decode(encoded string) string {
	decoded, _ := url.PathUnescape(encoded)
	return decoded
}

// encode percent-encodes spaces, control characters and the percent sign.
func encode(key string) string {
	var encoded strings.Builder
	for _, b := range []byte(key) {
		if b <= ' ' || b == '%' || b == asciiDelete {
			fmt.Fprintf(&encoded, "%%%02X", b)
		} else {
			encoded.WriteByte(b)
		}
	}
	return encoded.String()
}
