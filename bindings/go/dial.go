package fairlock

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"
)

const (
	// How long to wait for one IP address before also trying the next, as in RFC 8305.
	attemptDelay = 250 * time.Millisecond
	// How long to wait for a lookup before using an earlier result. It is short because a waiter
	// keeps its place only if it reconnects within the server's reconnect_grace, 0.5 s by default.
	staleLookupDelay = 250 * time.Millisecond
	// Servers can redirect to arbitrary names, so the cache of lookups is cleared at this size.
	maxCachedHosts = 1024
	// The size limit of a secret or TLS file.
	maxFileBytes = 4 << 20
)

// settings are the parts of the configuration that the core has resolved for the dialer.
type settings struct {
	connectTimeout            time.Duration
	secretFile                string
	tls                       bool
	caFile, certFile, keyFile string
	serverName                string
}

// A dialer reads the client's files and opens its connections. For each attempt, conn.serve calls
// reload to pick up rotated credentials, and then dial. The files and the lookups are cached, so
// that an attempt can continue with their previous results if a disk or a name server fails or
// hangs.
type dialer struct {
	// ctx ends with the session. Lookups use it, so that a slow lookup can outlast the attempt that
	// has started it and still fill the cache.
	ctx     context.Context
	timeout time.Duration
	lookup  func(ctx context.Context, host string) ([]netip.Addr, error)
	// custom is Config.DialContext.
	custom func(ctx context.Context, network, address string) (net.Conn, error)

	secretPath string
	// secret has the contents of the file at secretPath. It is nil without a secret file.
	secret *cached[[]byte]
	// tls is nil for plain TCP.
	tls *cached[*tls.Config]

	mu    sync.Mutex
	hosts map[string]*cached[[]netip.Addr]
}

// lookupIP is replaced in tests.
var lookupIP = func(ctx context.Context, host string) ([]netip.Addr, error) {
	return net.DefaultResolver.LookupNetIP(ctx, "ip", host)
}

// errMoved abandons the attempts to connect to a host's former addresses.
var errMoved = errors.New("the host has new IP addresses")

// A lookupError is a failure of name resolution.
type lookupError struct{ error }

func (e lookupError) Unwrap() error { return e.error }

// A handshakeError is a failure of the TLS handshake.
type handshakeError struct{ error }

func (e handshakeError) Unwrap() error { return e.error }

// newDialer reads the secret and TLS files, and fails with ErrInvalidArgument if it cannot.
func newDialer(ctx context.Context, config Config, s settings) (d *dialer, err error) {
	// Make the paths absolute, because the application may change its working directory before the
	// files are read again.
	for _, path := range []*string{&s.secretFile, &s.caFile, &s.certFile, &s.keyFile} {
		if *path == "" {
			continue
		}
		if absolute, err := filepath.Abs(*path); err == nil {
			*path = absolute
			forgetReplacedPipe(absolute)
		}
	}

	d = &dialer{
		ctx: ctx,
		// Time out shortly before the core does, so that the error names the step that stalled.
		timeout:    s.connectTimeout / 16 * 15,
		lookup:     lookupIP,
		custom:     config.DialContext,
		secretPath: s.secretFile,
		hosts:      make(map[string]*cached[[]netip.Addr]),
	}

	if s.secretFile != "" {
		d.secret, err = preload(func() ([]byte, error) { return readFile(s.secretFile) })
		if err != nil {
			return nil, invalidArgument("cannot read secret file: %w", err)
		}
	}

	if s.tls {
		d.tls, err = preload(func() (*tls.Config, error) { return loadTLS(config.TLS, s) })
		if err != nil {
			return nil, invalidArgument("invalid TLS configuration: %w", err)
		}
	}

	return d, nil
}

// preload calls load once, and returns its error and a cache that starts with its value.
func preload[T any](load func() (T, error)) (*cached[T], error) {
	value, err := load()
	return &cached[T]{load: load, value: value, hasValue: true}, err
}

// A drainedPipe keeps the contents of a file that yields them only once, like standard input.
type drainedPipe struct {
	info     os.FileInfo
	contents []byte
}

// drainedPipes maps paths to drainedPipe values, for all clients of the process.
var drainedPipes sync.Map

// forgetReplacedPipe removes path from drainedPipes if it no longer names the pipe that was read. A
// path such as /dev/fd/3 can be reused, and a new client must not get the old pipe's contents.
func forgetReplacedPipe(path string) {
	pipe, ok := drainedPipes.Load(path)
	if !ok {
		return
	}

	info, err := os.Stat(path)
	if err != nil || !os.SameFile(info, pipe.(drainedPipe).info) {
		drainedPipes.Delete(path)
	}
}

// readFile reads a file of limited size. It reads a pipe once, and then returns the same contents.
func readFile(path string) ([]byte, error) {
	if pipe, ok := drainedPipes.Load(path); ok {
		return pipe.(drainedPipe).contents, nil
	}

	file, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer file.Close()

	contents, err := io.ReadAll(io.LimitReader(file, maxFileBytes+1))
	if len(contents) > maxFileBytes {
		return nil, fmt.Errorf("%s exceeds 4 MiB", path)
	}
	if err != nil {
		return contents, err
	}

	info, err := file.Stat()
	// Any file that is not regular counts as a pipe, including a terminal.
	if err == nil && !info.Mode().IsRegular() && len(contents) > 0 {
		drainedPipes.Store(path, drainedPipe{info: info, contents: contents})
	}
	return contents, nil
}

// readPEM reads a PEM file without its byte order marks, which would hide the next section's header.
func readPEM(path string) ([]byte, error) {
	contents, err := readFile(path)
	return bytes.ReplaceAll(contents, []byte("\uFEFF"), nil), err
}

func loadKeyPair(certFile, keyFile string) (tls.Certificate, error) {
	certificate, certErr := readPEM(certFile)
	key, keyErr := readPEM(keyFile)
	if err := cmp.Or(certErr, keyErr); err != nil {
		return tls.Certificate{}, err
	}
	return tls.X509KeyPair(certificate, key)
}

// loadTLS fills the unset parts of base from the settings.
func loadTLS(base *tls.Config, s settings) (*tls.Config, error) {
	config := base.Clone()
	if config == nil {
		config = &tls.Config{MinVersion: tls.VersionTLS13}
	}
	if config.ServerName == "" {
		config.ServerName = s.serverName
	}

	if s.caFile != "" && config.RootCAs == nil {
		pem, err := readPEM(s.caFile)
		if err != nil {
			return nil, err
		}
		config.RootCAs = x509.NewCertPool()
		if !config.RootCAs.AppendCertsFromPEM(pem) {
			return nil, fmt.Errorf("%s contains no certificate", s.caFile)
		}
	}

	hasCertificate := len(config.Certificates) > 0 || config.GetClientCertificate != nil
	if s.certFile != "" && !hasCertificate {
		certificate, err := loadKeyPair(s.certFile, s.keyFile)
		if err != nil {
			return nil, fmt.Errorf("%s and %s: %w", s.certFile, s.keyFile, err)
		}
		config.Certificates = []tls.Certificate{certificate}
	}

	return config, nil
}

// reload reads the files again. It returns the contents of the secret file, if there is one. A file
// that is slow or invalid keeps its previous contents, and adds an error.
func (d *dialer) reload(ctx context.Context) (secret []byte, errs []error) {
	// The reload counts against the core's connect timeout, so leave time for the dial.
	patience := min(d.timeout/4, time.Second)

	if d.tls != nil {
		if _, err := d.tls.refresh(ctx, patience); err != nil {
			errs = append(errs, fmt.Errorf("invalid TLS configuration: %w", err))
		}
	}

	if d.secret != nil {
		var err error
		secret, err = d.secret.refresh(ctx, patience)
		if err != nil {
			errs = append(errs, fmt.Errorf("cannot read secret file %s: %w", d.secretPath, err))
		}
	}

	return secret, errs
}

// dial connects to address, which is "host:port". If the host has several IP addresses, the first
// connection that succeeds wins.
//
// rotation selects the IP address to try first, and the core varies it between attempts. A paused
// server still accepts connections, so with a fixed order it could win every time.
func (d *dialer) dial(ctx context.Context, address string, rotation uint32) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, d.timeout)
	defer cancel()

	host, port, err := net.SplitHostPort(address)
	if err != nil {
		return nil, err
	}

	// An IP address needs no lookup, and a custom dialer receives host names unresolved.
	if _, err := netip.ParseAddr(host); err == nil || d.custom != nil {
		return d.connect(ctx, address, host)
	}
	return d.dialHost(ctx, host, port, rotation)
}

// dialHost resolves host, and races connections to its IP addresses.
func (d *dialer) dialHost(
	ctx context.Context, host, port string, rotation uint32,
) (net.Conn, error) {
	ips, err := d.resolve(ctx, host)
	if len(ips) == 0 {
		return nil, lookupError{err}
	}

	// If the lookup was slow, ips is an earlier result and the lookup is still running. Should it
	// show that the host has moved, abandon the old addresses and start again with the new ones.
	raceCtx, abandon := context.WithCancelCause(ctx)
	defer abandon(nil)
	entry := d.cachedHost(host)
	go func() {
		if hasMoved(ips, entry.wait(raceCtx)) {
			abandon(errMoved)
		}
	}()

	socket, err := d.connectAny(raceCtx, host, port, ips, rotation)
	if err != nil && errors.Is(context.Cause(raceCtx), errMoved) {
		return d.connectAny(ctx, host, port, entry.last(), rotation)
	}
	return socket, err
}

// connectAny races connections to ips, which are addresses of host and must not be empty.
func (d *dialer) connectAny(
	ctx context.Context, host, port string, ips []netip.Addr, rotation uint32,
) (net.Conn, error) {
	ips = rotate(ips, rotation)
	// The delay shrinks for a long list, to spread the attempts over the timeout.
	delay := min(attemptDelay, d.timeout/time.Duration(len(ips)))

	return firstSuccess(ctx, len(ips), delay, func(ctx context.Context, i int) (net.Conn, error) {
		return d.connect(ctx, net.JoinHostPort(ips[i].Unmap().String(), port), host)
	})
}

// hasMoved reports whether a lookup has returned only addresses that were not known before.
func hasMoved(known, latest []netip.Addr) bool {
	wasKnown := func(ip netip.Addr) bool { return slices.Contains(known, ip) }
	return len(latest) > 0 && !slices.ContainsFunc(latest, wasKnown)
}

// resolve looks host up. If the lookup is slow or fails, it returns the earlier addresses, if any,
// together with an error.
func (d *dialer) resolve(ctx context.Context, host string) ([]netip.Addr, error) {
	return d.cachedHost(host).refresh(ctx, min(staleLookupDelay, d.timeout/2))
}

// cachedHost returns the cache entry of host, which it creates if necessary.
func (d *dialer) cachedHost(host string) *cached[[]netip.Addr] {
	d.mu.Lock()
	defer d.mu.Unlock()

	entry := d.hosts[host]
	if entry == nil {
		if len(d.hosts) >= maxCachedHosts {
			clear(d.hosts)
		}
		entry = &cached[[]netip.Addr]{
			load: func() ([]netip.Addr, error) { return d.lookup(d.ctx, host) },
		}
		d.hosts[host] = entry
	}
	return entry
}

// rotate returns a copy of ips in which the leading run of addresses of one family is rotated left
// by rotation. The rest stays behind that run, which keeps the system's preference for IPv4 or
// IPv6.
func rotate(ips []netip.Addr, rotation uint32) []netip.Addr {
	n := 1
	for n < len(ips) && ips[n].Unmap().Is4() == ips[0].Unmap().Is4() {
		n++
	}

	first := rotation % uint32(n)
	return slices.Concat(ips[first:n], ips[:first], ips[n:])
}

// firstSuccess races count attempts, and returns the first connection, or else all the errors. It
// starts the attempts in order, the next whenever an attempt fails or delay has passed. The first
// success cancels the other attempts, and firstSuccess waits for them to return.
func firstSuccess(
	ctx context.Context, count int, delay time.Duration,
	attempt func(context.Context, int) (net.Conn, error),
) (net.Conn, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	var attempts sync.WaitGroup
	winner := make(chan net.Conn, 1)
	failed := make(chan struct{}, count)
	errs := make([]error, count)

	for i := range count {
		// The first attempt always runs, so that a failure has an error to return.
		if i > 0 && ctx.Err() != nil {
			break
		}

		attempts.Go(func() {
			socket, err := attempt(ctx, i)
			if err != nil {
				errs[i] = err
				failed <- struct{}{}
				return
			}

			// Only the first success is kept.
			select {
			case winner <- socket:
				cancel()
			default:
				socket.Close()
			}
		})

		select {
		case <-ctx.Done():
		case <-failed:
		case <-time.After(delay):
		}
	}

	attempts.Wait()
	if len(winner) == 0 {
		return nil, errors.Join(errs...)
	}
	return <-winner, nil
}

// connect opens one connection to address. With TLS, host is the default server name.
func (d *dialer) connect(ctx context.Context, address, host string) (net.Conn, error) {
	dial := d.custom
	if dial == nil {
		dial = new(net.Dialer).DialContext
	}

	socket, err := dial(ctx, "tcp", address)
	if socket == nil && err == nil {
		err = errors.New("DialContext returned neither a connection nor an error")
	}
	if err != nil {
		return nil, err
	}

	socket = makePollable(socket)
	if d.tls == nil {
		return socket, nil
	}
	return d.handshake(ctx, socket, host)
}

// handshake starts TLS on socket, and closes it on failure.
func (d *dialer) handshake(ctx context.Context, socket net.Conn, host string) (net.Conn, error) {
	config := d.tls.last().Clone()
	if config.ServerName == "" {
		config.ServerName = host
	}

	secure := tls.Client(socket, config)
	if err := secure.HandshakeContext(ctx); err != nil {
		socket.Close()
		if _, ok := errors.AsType[tls.RecordHeaderError](err); ok || errors.Is(err, io.EOF) {
			err = fmt.Errorf("%w; is TLS enabled on the server?", err)
		}
		return nil, handshakeError{fmt.Errorf("TLS handshake failed: %w", err)}
	}
	return secure, nil
}
