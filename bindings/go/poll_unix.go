//go:build unix

package fairlock

import (
	"io"
	"net"
	"os"
	"syscall"
)

// makePollable leaves other types than net.TCPConn alone, since their Read must not be bypassed.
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
		// Unlike raw.Read, this does not queue behind the goroutine that waits for the socket.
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
