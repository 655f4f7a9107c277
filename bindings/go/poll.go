package fairlock

import (
	"crypto/tls"
	"net"
	"syscall"
)

// A pollableConn is a TCP socket that any goroutine can read without blocking.
type pollableConn struct {
	*net.TCPConn
	raw syscall.RawConn
	// nonblocking makes Read fail with EAGAIN instead of waiting. It is set after the TLS
	// handshake, if any. A tls.Conn on top treats EAGAIN as temporary, and so remains usable.
	nonblocking bool
}

// transport returns the connection beneath TLS.
func transport(socket net.Conn) net.Conn {
	if secure, ok := socket.(*tls.Conn); ok {
		return secure.NetConn()
	}
	return socket
}
