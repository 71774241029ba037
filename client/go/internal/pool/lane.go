// A group of connections to one address, which grows by a few at a time, and the calls that wait for one.

package pool

import (
	"container/list"
	"context"
	"time"
)

type lane struct {
	address     *address
	connections []*Connection
	// waiters has a chan assignment per call. It is empty while a connection has room.
	waiters list.List

	dials, dialsMax int
	dialedAt        time.Time
	// replacedAt is when the lane last retired a misdirected connection.
	replacedAt time.Time
	// dialing is the context that the dials share. It is nil before the first, and after cancelDials.
	dialing    context.Context
	endDialing context.CancelFunc
	// isStalled means that a call has had to wait, and that no connection has had room since, for stalledTicks.
	isStalled    bool
	stalledTicks int
}

type assignment struct {
	connection *Connection
	err        error
}

func (l *lane) take(ctx context.Context, priority Priority) (*Connection, error) {
	mu := &l.address.pool.mu
	mu.Lock()
	// Preferring old connections lets the surplus of a burst become idle.
	for _, c := range l.connections {
		if c.hasRoom() {
			c.calls++
			if c.needsSuccessor && l.dials == 0 && time.Since(l.dialedAt) > l.address.pool.silenceMax {
				l.startDial()
			}
			mu.Unlock()
			return c, nil
		}
	}
	assigned := make(chan assignment, 1)
	waiter := l.waiters.PushBack(assigned)
	if priority == Critical {
		l.waiters.MoveToFront(waiter)
	}
	l.grow()
	mu.Unlock()

	select {
	case result := <-assigned:
		return result.connection, result.err
	case <-ctx.Done():
	}
	mu.Lock()
	l.waiters.Remove(waiter)
	mu.Unlock()
	if len(assigned) > 0 {
		if result := <-assigned; result.err == nil {
			result.connection.Done()
		}
	}
	return nil, ctx.Err()
}

// offer gives the room on a connection to waiting calls.
func (l *lane) offer(c *Connection) {
	if c.hasRoom() {
		l.endStall()
	}
	for c.hasRoom() && l.waiters.Len() > 0 {
		c.calls++
		l.wake(assignment{connection: c})
	}
	l.grow()
}

// fail lets all waiting calls try another address.
func (l *lane) fail(err error) {
	l.endStall()
	for l.waiters.Len() > 0 {
		l.wake(assignment{err: err})
	}
}

func (l *lane) wake(result assignment) {
	l.waiters.Remove(l.waiters.Front()).(chan assignment) <- result
}

// grow starts the dials that the waiting calls need.
func (l *lane) grow() {
	if l.waiters.Len() == 0 {
		return
	}
	l.isStalled = true
	for l.dials < l.dialsMax {
		isCovered := l.waiters.Len() <= l.dials*l.address.callsPerConnection
		// A slow dial is kept, but its path may be dead, so it gets a competitor.
		isOverdue := time.Since(l.dialedAt) > l.address.pool.silenceMax*time.Duration(l.dials)
		if isCovered && !isOverdue {
			return
		}
		l.startDial()
	}
}

func (l *lane) startDial() {
	if l.dialing == nil {
		l.dialing, l.endDialing = context.WithCancel(l.address.pool.open)
	}
	l.dials++
	l.dialedAt = time.Now()
	l.address.startMonitor()
	go l.dial(l.dialing)
}

func (l *lane) cancelDials() {
	l.endDialing()
	l.dialing = nil
}

func (l *lane) dial(ctx context.Context) {
	pool := l.address.pool
	c, err := connect(ctx, l)

	pool.mu.Lock()
	defer pool.mu.Unlock()
	l.dials--
	switch {
	case err != nil && ctx != l.dialing:
		// The dial was cancelled, which says nothing about the address. Calls may have started to wait since.
		l.grow()
	case err != nil:
		l.fail(err)
	case pool.open.Err() != nil:
		c.close()
		l.fail(pool.open.Err())
	default:
		for _, old := range l.connections {
			if old.needsSuccessor || old.isDropped() {
				old.isRetired.Store(true)
			}
		}
		l.address.callsPerConnection = c.callsMax
		l.connections = append(l.connections, c)
		l.offer(c)
		if c.isMultiplexed() && c.hasRoom() {
			l.cancelDials()
		}
	}
}

// checkStall sends the waiting calls elsewhere if the queue has stopped moving. The dials continue.
func (l *lane) checkStall() {
	if l.isStalled {
		l.stalledTicks++
	}
	if l.stalledTicks >= silenceTicks {
		l.fail(ErrSilent)
		l.address.leave()
	}
}

func (l *lane) endStall() {
	l.isStalled = false
	l.stalledTicks = 0
}
