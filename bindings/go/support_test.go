package fairlock_test

import (
	"bufio"
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"fairlock.example/fairlock"
	"fairlock.example/fairlock/fairlocktest"
)

// timeout limits each wait for an event. It is generous, because only a failing test reaches it.
const timeout = 20 * time.Second

// overACentury exceeds every limit on a duration.
const overACentury time.Duration = 1 << 62

// TestMain starts a shared server for the examples, and for every client whose Config has no
// Servers.
func TestMain(m *testing.M) {
	slog.SetDefault(slog.New(slog.DiscardHandler))

	var tb mainTB
	os.Setenv("FAIRLOCK_SERVERS", fairlocktest.Start(&tb).Addr)
	for _, cleanup := range tb.cleanups {
		defer cleanup()
	}

	m.Run()
}

// mainTB has the methods of a test that fairlocktest.Start calls.
type mainTB struct {
	testing.TB
	cleanups []func()
}

func (*mainTB) Helper()                           {}
func (*mainTB) Failed() bool                      { return false }
func (*mainTB) Fatalf(format string, args ...any) { panic(fmt.Sprintf(format, args...)) }
func (tb *mainTB) Cleanup(f func())               { tb.cleanups = append(tb.cleanups, f) }

// must(f())(t) returns the value of f, or ends the test if f fails. It takes t in a second call,
// because Go allows no other argument beside a call with two results.
func must[T any](v T, err error) func(*testing.T) T {
	return func(t *testing.T) T {
		t.Helper()
		wantError(t, err, nil)
		return v
	}
}

// wantError fails the test unless err matches all targets. It returns the error's details, if any.
func wantError(t *testing.T, err error, targets ...error) *fairlock.Error {
	t.Helper()
	for _, target := range targets {
		if !errors.Is(err, target) {
			t.Fatalf("got error %v, want %v", err, target)
		}
	}
	details, _ := errors.AsType[*fairlock.Error](err)
	return details
}

func wantEqual[T comparable](t *testing.T, got, want T) {
	t.Helper()
	if got != want {
		t.Fatalf("got %+v, want %+v", got, want)
	}
}

func wantText(t *testing.T, got any, want string) {
	t.Helper()
	if !strings.Contains(fmt.Sprint(got), want) {
		t.Fatalf("got %q, want it to contain %q", got, want)
	}
}

// receive returns the next value, or fails the test after the timeout.
func receive[T any](t *testing.T, values <-chan T) (value T) {
	t.Helper()
	select {
	case value = <-values:
	case <-time.After(timeout):
		t.Fatal("timed out")
	}
	return value
}

// eventually polls condition until it holds, or fails the test after the timeout.
func eventually(t *testing.T, condition func() bool) {
	t.Helper()
	start := time.Now()
	for !condition() {
		if time.Since(start) > timeout {
			t.Fatal("timed out")
		}
		time.Sleep(5 * time.Millisecond)
	}
}

// background runs f in a goroutine, and returns a channel for its result.
func background(f func() error) <-chan error {
	result := make(chan error, 1)
	go func() { result <- f() }()
	return result
}

// acquireLater acquires and releases key in the background.
func acquireLater(
	ctx context.Context, c *fairlock.Client, key string, options ...fairlock.Option,
) <-chan error {
	return background(func() error { return c.Do(ctx, key, nothing, options...) })
}

// doWithin acquires and releases key, with a context that times out after limit.
func doWithin(c *fairlock.Client, limit time.Duration, key string, options ...fairlock.Option) error {
	ctx, cancel := context.WithTimeout(context.Background(), limit)
	defer cancel()
	return c.Do(ctx, key, nothing, options...)
}

// nothing is an empty body for Do and Lead.
func nothing(context.Context, *fairlock.Lock) error { return nil }

// newClient returns a client that is closed when the test ends.
func newClient(t *testing.T, config fairlock.Config) *fairlock.Client {
	client := must(fairlock.New(config))(t)
	t.Cleanup(func() { client.Close() })
	return client
}

func awaitWaiters(t *testing.T, c *fairlock.Client, key string, count int) {
	t.Helper()
	eventually(t, func() bool { return must(c.Inspect(t.Context(), key))(t).Waiters == count })
}

// writeFile creates or overwrites a file, and returns its path.
func writeFile(t *testing.T, path, contents string) string {
	if err := os.WriteFile(path, []byte(contents), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

// A recorder collects the lines of a logger. It blocks the logger once its channel is full.
type recorder chan string

// newRecorder returns a recorder with room for more lines than its test leaves unread.
func newRecorder() recorder { return make(recorder, 1000) }

func (r recorder) Write(line []byte) (int, error) {
	r <- string(line)
	return len(line), nil
}

func (r recorder) logger(level slog.Level) *slog.Logger {
	return slog.New(slog.NewTextHandler(r, &slog.HandlerOptions{Level: level}))
}

// await skips records until one has the event, and returns its line.
func (r recorder) await(t *testing.T, event string) string {
	t.Helper()
	for {
		line := receive(t, r)
		if strings.Contains(line, "event="+event) {
			return line
		}
	}
}

// connectionsPerClient is the number of connections that a client opens to a single server.
const connectionsPerClient = 2

// A mock is a server that answers handshakes and pings, and leaves other requests to the test.
type mock struct {
	addr     string
	hellos   chan request
	requests chan request
}

// A request is a line that a mock has received, with its connection.
type request struct {
	net.Conn
	fields []string
}

func (r request) tag() string { return r.fields[len(r.fields)-1] }

func (r request) reply(text string) {
	command := r.fields[0]
	key := r.fields[1]
	fmt.Fprintln(r.Conn, command, key, text, r.tag())
}

// grant replies to an acquire with an arbitrary token.
func (r request) grant() { r.reply("100") }

func listen(t *testing.T, address string) net.Listener {
	listener := must(net.Listen("tcp", address))(t)
	t.Cleanup(func() { listener.Close() })
	return listener
}

func newMock(t *testing.T) *mock { return serveMock(listen(t, "127.0.0.1:0")) }

func serveMock(listener net.Listener) *mock {
	// The channels have spare room, so that lines that a test ignores do not stall a connection.
	const backlog = 100
	m := &mock{
		addr:     listener.Addr().String(),
		hellos:   make(chan request, backlog),
		requests: make(chan request, backlog),
	}

	go func() {
		for {
			conn, err := listener.Accept()
			if err != nil {
				return
			}
			go m.serve(conn)
		}
	}()
	return m
}

func (m *mock) serve(conn net.Conn) {
	defer conn.Close()

	lines := bufio.NewScanner(conn)
	for lines.Scan() {
		r := request{Conn: conn, fields: strings.Fields(lines.Text())}
		switch r.fields[0] {
		case "H": // hello
			fmt.Fprintf(conn, "H 1 role=active node=%s active=%[1]s peers=%[1]s server=test\n", m.addr)
			m.hellos <- r
		case "P": // ping
			fmt.Fprintln(conn, lines.Text())
		default:
			m.requests <- r
		}
	}
}

// awaitConnections waits until a client has opened both of its connections. It leaves their hellos
// in the channel.
func (m *mock) awaitConnections(t *testing.T) {
	t.Helper()
	eventually(t, func() bool { return len(m.hellos) == connectionsPerClient })
}

// reconnect waits for both connections of a client, and closes them so that the client reconnects.
// It returns the hello of one of the closed connections.
func (m *mock) reconnect(t *testing.T) string {
	t.Helper()
	first := receive(t, m.hellos)
	second := receive(t, m.hellos)

	first.Close()
	second.Close()
	return strings.Join(second.fields, " ")
}

// A certificate is self-signed, so its file is also its CA file.
type certificate struct {
	tls.Certificate
	pem     string // the contents of file
	file    string
	keyFile string
}

func newCertificate(t *testing.T) certificate {
	public, private, err := ed25519.GenerateKey(nil)
	wantError(t, err, nil)

	template := &x509.Certificate{
		Subject:   pkix.Name{CommonName: "test"},
		DNSNames:  []string{"localhost"},
		NotBefore: time.Now().Add(-time.Hour),
		NotAfter:  time.Now().Add(time.Hour),
	}
	certDER := must(x509.CreateCertificate(rand.Reader, template, template, public, private))(t)
	keyDER := must(x509.MarshalPKCS8PrivateKey(private))(t)

	dir := t.TempDir()
	c := certificate{pem: encodePEM("CERTIFICATE", certDER)}
	c.file = writeFile(t, filepath.Join(dir, "cert.pem"), c.pem)
	c.keyFile = writeFile(t, filepath.Join(dir, "key.pem"), encodePEM("PRIVATE KEY", keyDER))
	c.Certificate = must(tls.LoadX509KeyPair(c.file, c.keyFile))(t)
	return c
}

func encodePEM(kind string, der []byte) string {
	return string(pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}))
}

// A hookContext runs a hook between the grant of an acquire and the use of the lock. It relies on
// the client calling Err once before it sends the request, and once after the grant.
type hookContext struct {
	context.Context
	checks int
	hook   func()
}

func (c *hookContext) Err() error {
	c.checks++
	if c.checks == 2 {
		c.hook()
	}
	return c.Context.Err()
}
