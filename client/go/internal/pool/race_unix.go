//go:build unix

package pool

import "syscall"

// isConnected asks the kernel whether a socket's connect has been answered.
func isConnected(socket syscall.RawConn) bool {
	hasPeer := false
	// This fails only for a closed socket.
	_ = socket.Control(func(fd uintptr) {
		_, err := syscall.Getpeername(int(fd))
		hasPeer = err == nil
	})
	return hasPeer
}
