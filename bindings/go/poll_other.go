//go:build !unix

package fairlock

import "net"

// makePollable returns socket unchanged, because nonblocking reads are implemented only for Unix.
func makePollable(socket net.Conn) net.Conn { return socket }
