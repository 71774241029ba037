//go:build !unix

package pool

import "syscall"

// isConnected cannot tell on this system, so a busy process may open a needless socket.
func isConnected(syscall.RawConn) bool { return false }
