//go:build unix

package fairlock

import (
	"io"
	"net"
	"os"
	"syscall"
)

// makePollable wraps a *net.TCPConn in a pollableConn. It returns any other type unchanged, because
// reading the descriptor directly would bypass that type's own Read.
func makePollable(socket net.Conn) net.Conn {
	if tcp, ok := socket.(*net.TCPConn); ok {
		if raw, err := tcp.SyscallConn(); err == nil {
			return &pollableConn{TCPConn: tcp, raw: raw}
		}
	}
	return socket
}

// Read is like that of net.TCPConn, but fails with EAGAIN instead of waiting if c is nonblocking.
func (c *pollableConn) Read(b []byte) (int, error) {
	if !c.nonblocking {
		return c.TCPConn.Read(b)
	}

	var n int
	var err error
	read := func(fd uintptr) { n, err = syscall.Read(int(fd), b) }
	for {
		// Get the descriptor from Control. raw.Read would wait for the socket's read lock, which
		// the connection's reader holds even while it is waiting for data.
		if controlErr := c.raw.Control(read); controlErr != nil {
			return 0, controlErr
		}
		if err != syscall.EINTR {
			break
		}
	}

	switch {
	case err == syscall.EAGAIN:
		return 0, err
	case err != nil:
		err = os.NewSyscallError("read", err)
		return 0, &net.OpError{Op: "read", Net: "tcp", Addr: c.RemoteAddr(), Err: err}
	case n == 0:
		return 0, io.EOF
	}
	return n, nil
}
