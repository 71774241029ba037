// Limits the TLS handshakes that compute at once, in all clients of the process.
//
// If many clients lose a proxy while the process lacks CPU time, their handshakes would fill the scheduler's queues.
// Replies on healthy connections would then be read too late, and each timeout would start another handshake.

package pool

import (
	"context"
	"net"
	"runtime"
	"time"
)

// turnMax ends the turn of a handshake that is blocked, for example on a file or in the application's callback.
const turnMax = 250 * time.Millisecond

// turns has an element for each handshake that is computing.
var turns = make(chan struct{}, runtime.GOMAXPROCS(0))

// A turnTaker is a socket whose handshake gives up its turn while it waits for the server.
type turnTaker struct {
	net.Conn
	// ctx limits the handshake.
	ctx context.Context
	// expiry ends the current turn. It is nil without one, and so after the handshake.
	expiry *time.Timer
}

func (t *turnTaker) startTurn() error {
	select {
	case turns <- struct{}{}:
		t.expiry = time.AfterFunc(turnMax, func() { <-turns })
		return nil
	case <-t.ctx.Done():
		return t.ctx.Err()
	}
}

func (t *turnTaker) endTurn() {
	if t.expiry != nil && t.expiry.Stop() {
		<-turns
	}
	t.expiry = nil
}

func (t *turnTaker) Read(buffer []byte) (int, error) {
	if t.expiry == nil {
		return t.Conn.Read(buffer)
	}
	t.endTurn()
	count, err := t.Conn.Read(buffer)
	if err != nil {
		return count, err
	}
	return count, t.startTurn()
}
