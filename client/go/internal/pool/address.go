// One address of a proxy, and the monitor that drops its silent and idle connections.

package pool

import (
	"context"
	"slices"
	"sync/atomic"
	"time"
)

const (
	// Silence is counted in the monitor's ticks, so that a pause of this process is not blamed on the proxy.
	silenceTicks = 8
	// probeTicks is the silence before a probe. A long poll is silent by design, so only a probe shows a freeze.
	probeTicks = silenceTicks / 2
	// idleTimeout is below the 30 s after which some load balancers drop a connection.
	idleTimeout = 25 * time.Second

	ordinaryDialsMax = 4
	urgentDialsMax   = 2

	// lendingCallsMax is the number of calls at which an urgent connection is no longer lent. The other streams are
	// reserved for urgent calls.
	lendingCallsMax = 4
)

type address struct {
	pool             *Pool
	proxy            *proxy
	ip               string
	ordinary, urgent *lane
	// callsPerConnection is the capacity of the latest connection, and so the expected capacity of the next.
	callsPerConnection int
	// http1 is shared by all HTTP/1.1 connections. A busy one cannot carry a probe, and a cancelled call closes its own.
	http1       activity
	isMonitored bool
	// hasResponded means that the address is known to speak HTTP.
	hasResponded atomic.Bool
}

func newAddress(pool *Pool, proxy *proxy, ip string) *address {
	a := &address{pool: pool, proxy: proxy, ip: ip, callsPerConnection: streamsMax}
	a.ordinary = &lane{address: a, dialsMax: ordinaryDialsMax}
	a.urgent = &lane{address: a, dialsMax: urgentDialsMax}
	return a
}

func (a *address) lanes() [2]*lane { return [2]*lane{a.ordinary, a.urgent} }

// connections returns a copy, so the caller may close some.
func (a *address) connections() []*Connection {
	return slices.Concat(a.ordinary.connections, a.urgent.connections)
}

func (a *address) take(ctx context.Context, priority Priority) (*Connection, error) {
	if priority == Urgent || priority == Critical {
		return a.urgent.take(ctx, priority)
	}
	if priority == Borrowing {
		if c := a.borrow(); c != nil {
			return c, nil
		}
	}
	return a.ordinary.take(ctx, priority)
}

// borrow takes room on an urgent connection if that saves a handshake, and otherwise returns nil.
func (a *address) borrow() *Connection {
	a.pool.mu.Lock()
	defer a.pool.mu.Unlock()
	if slices.ContainsFunc(a.ordinary.connections, (*Connection).hasRoom) {
		return nil
	}
	for _, c := range a.urgent.connections {
		// After a timeout, a new connection may reach a better proxy.
		if c.isMultiplexed() && c.hasRoom() && c.calls < lendingCallsMax && !c.needsSuccessor {
			c.calls++
			return c
		}
	}
	return nil
}

// startMonitor runs the monitor for as long as the address has connections, dials or unanswered requests.
func (a *address) startMonitor() {
	if a.isMonitored {
		return
	}
	a.isMonitored = true
	go func() {
		for isNeeded := true; isNeeded; isNeeded = a.tick() {
			select {
			case <-time.After(a.pool.silenceMax / silenceTicks):
			case <-a.pool.open.Done():
			}
		}
	}()
}

// tick reports whether the monitor is still needed.
func (a *address) tick() bool {
	a.pool.mu.Lock()
	defer a.pool.mu.Unlock()
	if a.pool.open.Err() != nil {
		for _, c := range a.connections() {
			c.close()
		}
		return false
	}

	a.checkHTTP1()
	for _, c := range a.connections() {
		if c.isMultiplexed() {
			a.checkHTTP2(c)
		}
		if c.calls == 0 && (c.isFinished() || time.Since(c.usedAt) >= idleTimeout) {
			c.close()
		}
	}
	isNeeded := a.http1.isAwaited.Load()
	for _, lane := range a.lanes() {
		lane.checkStall()
		isNeeded = isNeeded || len(lane.connections) > 0 || lane.dials > 0
	}
	a.isMonitored = isNeeded
	return isNeeded
}

func (a *address) checkHTTP1() {
	busy := slices.DeleteFunc(a.connections(), func(c *Connection) bool { return c.isMultiplexed() || c.calls == 0 })
	a.http1.tick(len(busy) > 0)
	switch a.http1.quietTicks {
	case probeTicks:
		go a.probe()
	case silenceTicks:
		a.http1.isAwaited.Store(false)
		a.http1.quietTicks = 0
		a.onSilence(busy...)
	}
}

func (a *address) checkHTTP2(c *Connection) {
	isHeard := c.socket.tick(c.calls > 0)
	switch {
	case c.isDropped():
		if isHeard {
			c.markResponsive()
			c.lane.offer(c)
		}
	case c.socket.quietTicks == probeTicks:
		go c.probe(a.pool.open)
	case c.socket.quietTicks == silenceTicks:
		a.onSilence(c)
	}
}

func (a *address) onSilence(silent ...*Connection) {
	for _, c := range silent {
		c.drop()
	}
	a.dropIdle()
	a.leave()
}

// probe asks for a response on any urgent connection.
func (a *address) probe() {
	ctx, cancel := context.WithTimeout(a.pool.open, a.pool.silenceMax)
	defer cancel()
	if c, err := a.take(ctx, Critical); err == nil {
		defer c.Done()
		_ = c.probe(ctx)
	}
}

// probeIdle follows a timeout, whose cause may be a dead path or only a slow cell. A connection that has been idle since
// that call was sent gets no calls until it answers a probe, and is closed if it does not.
func (a *address) probeIdle(sentAt time.Time) {
	for _, c := range a.connections() {
		if c.calls == 0 && c.hasRoom() && c.usedAt.Before(sentAt) {
			c.calls++
			go func() {
				defer c.Done()
				ctx, cancel := context.WithTimeout(a.pool.open, a.pool.silenceMax)
				defer cancel()
				_ = c.probe(ctx)
			}()
		}
	}
}

// dropIdle follows a silent connection, because the idle ones have probably died with it.
func (a *address) dropIdle() {
	for _, c := range a.connections() {
		if c.calls == 0 && !c.isDropped() {
			c.drop()
		}
	}
}

// leave moves on even if no call is left to report the failure, because all callers have short deadlines.
func (a *address) leave() {
	a.pool.leave(Route{proxy: a.proxy, address: a})
}

// An activity measures how long one or more sockets have owed a response.
type activity struct {
	// hasRead means that data has arrived since the last tick.
	hasRead atomic.Bool
	// isAwaited means that no data has arrived since the last request, even if its caller has given up.
	isAwaited atomic.Bool
	// The pool's mutex guards quietTicks.
	quietTicks int
}

// tick reports whether data has arrived.
func (a *activity) tick(hasCalls bool) bool {
	isHeard := a.hasRead.Swap(false)
	if !isHeard && (hasCalls || a.isAwaited.Load()) {
		a.quietTicks++
	} else {
		a.quietTicks = 0
	}
	return isHeard
}
