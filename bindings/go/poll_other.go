//go:build !unix

package fairlock

import "net"

func makePollable(socket net.Conn) net.Conn { return socket }
