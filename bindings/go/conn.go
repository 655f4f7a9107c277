package fairlock

import (
	"context"
	"crypto/tls"
	"errors"
	"io"
	"log/slog"
	"net"
	"os"
	"runtime"
	"strings"
	"sync"
	"syscall"

	"fairlock.example/fairlock/internal/core"
)

const (
	readBufferBytes = 16 << 10
	// The timer reads a connection at most this many times before it reports a timeout. Otherwise a
	// server that never stops sending would delay the timeout forever.
	maxReadsBeforeTimeout = 256
)

// errReset ends a connection whose unsent data must be discarded.
var errReset = errors.New("connection reset by the client")

// A conn is one connection attempt and the resulting socket. The session's core, which implements
// the protocol, decides when to open and close it.
//
// A conn has three goroutines: serve dials and later closes the socket, the reader (readLoop)
// passes replies to the core, and the writer (writeLoop) sends the requests that the core has
// queued. The session's timer also reads and writes the socket, in case those goroutines are late.
// See session.handleTimer.
//
// A failure does not close the socket directly. It is reported to the core, which responds by
// ending ctx.
type conn struct {
	session *session
	id      int32
	address string
	// ctx ends when the core closes the connection.
	ctx    context.Context
	cancel context.CancelCauseFunc
	// unsent is guarded by session.mu, and hasUnsent wakes the writer.
	unsent    []byte
	hasUnsent chan struct{}

	// These are set once, under session.mu. raw stays nil unless socket is pollable.
	socket net.Conn
	raw    syscall.RawConn

	// These mutexes keep the bytes in order when the timer competes with the reader or the writer.
	// reading guards the buffer received, and writing guards batch, the requests being written.
	// Both are taken before session.mu.
	reading, writing sync.Mutex
	received, batch  []byte
	// writeFailed stops all further writes, because a failed write may have sent part of a request.
	// It is guarded by writing.
	writeFailed bool
}

func newConn(s *session, id int32, address string) *conn {
	c := &conn{session: s, id: id, address: address, hasUnsent: make(chan struct{}, 1)}
	c.ctx, c.cancel = context.WithCancelCause(context.Background())
	return c
}

// isPollable reports whether the socket can be read without blocking, which lets the timer read it.
// It is false until the connection is established, and wherever makePollable does not apply.
func (c *conn) isPollable() bool { return c.raw != nil }

// serve opens the socket, starts its reader and writer, and closes it once c.ctx has ended.
func (c *conn) serve(rotation uint32) {
	s := c.session
	secret, reloadErrs := s.dialer.reload(c.ctx)
	socket, err := s.dialer.dial(c.ctx, c.address, rotation)

	// Pass the secret before reporting the connection, so that the core authenticates with it.
	s.run(func(m *core.Module) {
		if secret != nil {
			reloadErrs = append(reloadErrs, s.setSecretFile(secret))
		}
		if err == nil {
			c.setSocket(socket)
			m.Xhandle_connected(c.id)
		}
	})

	// Warn about the files only if a server was reached. Otherwise every attempt during an outage
	// would repeat the warnings.
	reachedServer := err == nil || isTLSError(err)
	if reachedServer {
		c.logReloadErrors(reloadErrs)
	}
	if err != nil {
		c.fail(err)
		return
	}

	// If the core has panicked, the step above did not run, and the socket only needs to be closed.
	if c.socket != nil {
		s.tasks.Go(func() { c.fail(c.readLoop()) })
		s.tasks.Go(c.writeLoop)
	}

	<-c.ctx.Done()
	if context.Cause(c.ctx) == errReset {
		closeWithReset(socket)
	}
	socket.Close()
}

// setSocket stores the socket, and makes its reads nonblocking if it is pollable. The TLS handshake
// needs blocking reads, so it must be complete. setSocket is called with session.mu held.
func (c *conn) setSocket(socket net.Conn) {
	c.socket = socket
	c.received = make([]byte, readBufferBytes)

	if tcp, ok := transport(socket).(*pollableConn); ok {
		tcp.nonblocking = true
		c.raw = tcp.raw
	}
}

// logReloadErrors logs a warning for each error that is not nil.
func (c *conn) logReloadErrors(errs []error) {
	for _, err := range errs {
		if err != nil {
			message := err.Error() + "; using the previous contents"
			c.session.logs.add(slog.LevelWarn, message, slog.String("event", "reload_failed"))
		}
	}
}

// readLoop passes replies to the core until the connection fails.
func (c *conn) readLoop() error {
	if !c.isPollable() {
		return c.readUntilError()
	}

	// Reads do not block, so use raw.Read to wait: each time the function returns false, raw.Read
	// waits until the socket is readable and calls it again. The function ignores the descriptor
	// and reads through c.socket, which may add TLS. c.reading is free during the wait, so the
	// timer can read meanwhile.
	var readErr error
	err := c.raw.Read(func(uintptr) (done bool) {
		readErr = c.readUntilError()
		return readErr != syscall.EAGAIN
	})
	if err != nil {
		return err
	}
	return readErr
}

// readUntilError passes replies to the core until a read fails, and returns that error. For a
// pollable socket, EAGAIN means that it has been drained.
func (c *conn) readUntilError() error {
	for {
		if err := c.readOnce(); err != nil {
			return err
		}
	}
}

// readArrived passes the replies that have already arrived to the core, without waiting for more.
// It does nothing unless the socket is pollable.
func (c *conn) readArrived() {
	if !c.isPollable() {
		return
	}

	for range maxReadsBeforeTimeout {
		if err := c.readOnce(); err != nil {
			if err != syscall.EAGAIN {
				c.fail(err)
			}
			return
		}
	}
}

// readOnce reads from the socket once, and passes the bytes to the core.
func (c *conn) readOnce() error {
	c.reading.Lock()
	defer c.reading.Unlock()

	n, err := c.socket.Read(c.received)
	if n > 0 {
		c.session.run(func(m *core.Module) { m.Xhandle_bytes(c.id, pass(m, c.received[:n])) })
	}
	return err
}

// send queues requests for the writer. It is called with session.mu held.
func (c *conn) send(requests []byte) {
	c.unsent = append(c.unsent, requests...)

	// If the channel is full, the writer has a wakeup pending already.
	select {
	case c.hasUnsent <- struct{}{}:
	default:
	}
}

// writeLoop sends the queued requests until the connection is closed.
func (c *conn) writeLoop() {
	for {
		select {
		case <-c.hasUnsent:
		case <-c.ctx.Done():
			return
		}

		// The scheduler runs this goroutine right after the caller that has woken it. Yielding lets
		// other callers add their requests to the batch.
		runtime.Gosched()
		c.writing.Lock()
		c.writeUnsent()
		c.writing.Unlock()
	}
}

// writeUnsent writes the queued requests. It is called with c.writing held.
//
// It does not report a failed write to the core. The server may have sent an explanation before it
// closed the connection, so the reader reports the failure once it has passed that on.
func (c *conn) writeUnsent() {
	// Swap the buffers, so that the core can queue more requests during the write.
	c.session.mu.Lock()
	c.batch, c.unsent = c.unsent, c.batch[:0]
	c.session.mu.Unlock()

	if len(c.batch) > 0 && !c.writeFailed && c.ctx.Err() == nil {
		_, err := c.socket.Write(c.batch)
		c.writeFailed = err != nil
	}
}

// fail reports an error to the core, unless the core has already closed the connection.
func (c *conn) fail(err error) {
	layer, message := describe(err)
	if errors.Is(err, context.DeadlineExceeded) {
		// This error can become the cause of a call's error. Replace it, or the application would
		// conclude from errors.Is that its own context has expired.
		err = os.ErrDeadlineExceeded
	}

	c.session.run(func(m *core.Module) {
		if c.ctx.Err() == nil {
			c.session.lastConnErr = err
			m.Xhandle_disconnected(c.id, pass(m, layer), pass(m, message))
		}
	})
}

// describe returns the layer that has failed, and a message without the address of the server.
// handle_disconnected in adapter/src/driver.rs defines the layers.
func describe(err error) (layer, message string) {
	message = strings.ReplaceAll(err.Error(), "\n", ", ")

	if _, ok := errors.AsType[lookupError](err); ok {
		return "dns", message
	}
	if isBadSignatureAlert(err) {
		return "tls", "the server rejected the client certificate: bad signature; the certificate or " +
			"the server's CA file may be outdated, so that their CAs have the same name but different keys"
	}
	if isTLSMismatch(err) {
		return "tls", message
	}
	if isTLSError(err) {
		return "handshake", message
	}
	if err == io.EOF || err == io.ErrUnexpectedEOF {
		return "eof", message
	}

	if op, ok := err.(*net.OpError); ok {
		message = op.Err.Error()
	}
	return "tcp", message
}

// isTLSError reports whether err is a failed handshake or a TLS mismatch.
func isTLSError(err error) bool {
	_, ok := errors.AsType[handshakeError](err)
	// In TLS 1.3, the server's rejection of a certificate arrives after the handshake, so a
	// mismatch need not be a handshakeError.
	return ok || isTLSMismatch(err)
}

// isTLSMismatch reports whether either side rejected the other's certificate or TLS settings.
func isTLSMismatch(err error) bool {
	_, isUntrusted := errors.AsType[*tls.CertificateVerificationError](err)
	_, isPlaintext := errors.AsType[tls.RecordHeaderError](err)
	op, ok := errors.AsType[*net.OpError](err)
	// Package tls reports an alert from the server with this operation.
	isAlert := ok && op.Op == "remote error"

	return isUntrusted || isPlaintext || isAlert
}

// isBadSignatureAlert reports whether the server could not verify a signature of the client.
func isBadSignatureAlert(err error) bool {
	const decryptError tls.AlertError = 51

	// Package tls does not export the type of a received alert, which has the same text.
	op, ok := errors.AsType[*net.OpError](err)
	return ok && op.Op == "remote error" && op.Err.Error() == decryptError.Error()
}

// closeWithReset closes a socket with a TCP reset, so that a request in its buffer cannot arrive
// long after the retry.
func closeWithReset(socket net.Conn) {
	socket = transport(socket)
	if tcp, ok := socket.(interface{ SetLinger(int) error }); ok {
		tcp.SetLinger(0)
	}
	socket.Close()
}
