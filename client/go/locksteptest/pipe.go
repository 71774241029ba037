// In-memory connections for a Fake in a bubble of testing/synctest, whose clock stops while a goroutine waits on a socket.

package locksteptest

import (
	"context"
	"net"
	"sync"

	"lockstep/internal/testhook"
)

// A pipeListener accepts only the clients in this process. It keeps its socket so that no other server gets the address.
type pipeListener struct {
	net.Listener
	pipes        chan net.Conn
	open         context.Context
	endOpen      context.CancelFunc
	undoRedirect func()
}

func newPipeListener(socket net.Listener) *pipeListener {
	l := &pipeListener{Listener: socket, pipes: make(chan net.Conn)}
	l.open, l.endOpen = context.WithCancel(context.Background())
	// The server closes its listener twice, and by then the address may belong to another fake.
	l.undoRedirect = sync.OnceFunc(testhook.Redirect(socket.Addr().String(), l.dial))
	return l
}

func (l *pipeListener) dial(ctx context.Context) (net.Conn, error) {
	client, server := net.Pipe()
	select {
	case l.pipes <- server:
		return client, nil
	case <-l.open.Done():
		return nil, net.ErrClosed
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

func (l *pipeListener) Accept() (net.Conn, error) {
	select {
	case server := <-l.pipes:
		return server, nil
	case <-l.open.Done():
		return nil, net.ErrClosed
	}
}

func (l *pipeListener) Close() error {
	l.undoRedirect()
	l.endOpen()
	return l.Listener.Close()
}
