// Package testhook gives package locksteptest access to a client's internals.
package testhook

import (
	"context"
	"net"
	"sync"
)

// Revoke makes a *lockstep.Client lose its holds of a lock at once. Package lockstep sets it.
var Revoke func(client any, name string)

// A Dialer connects to a fake without a socket.
type Dialer func(context.Context) (net.Conn, error)

var dialers sync.Map

// Redirect makes all clients in this process use dial for a TCP address, until undo is called.
func Redirect(address string, dial Dialer) (undo func()) {
	dialers.Store(address, dial)
	return func() { dialers.Delete(address) }
}

// DialerOf returns nil unless the address is redirected.
func DialerOf(address string) Dialer {
	value, _ := dialers.Load(address)
	dial, _ := value.(Dialer)
	return dial
}
