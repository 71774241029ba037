// One address of a proxy, and the monitor that closes its silent and idle connections.

package pool

import (
	"context"
	"slices"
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
)

type address struct {
	pool             *Pool
	proxy            *proxy
	ip               string
	ordinary, urgent *lane
	// callsPerConnection is the capacity of the latest connection, and so the expected capacity of the next.
	callsPerConnection int
	isMonitored        bool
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
	if priority == Ordinary {
		return a.ordinary.take(ctx, priority)
	}
	return a.urgent.take(ctx, priority)
}

// startMonitor runs the monitor for as long as the address has connections or dials.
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

	a.checkSilence()
	for _, c := range a.connections() {
		if c.calls == 0 && (!c.isUsable() || time.Since(c.usedAt) >= idleTimeout) {
			c.close()
		}
	}
	isNeeded := false
	for _, lane := range a.lanes() {
		lane.checkStall()
		isNeeded = isNeeded || len(lane.connections) > 0 || lane.dials > 0
	}
	a.isMonitored = isNeeded
	return isNeeded
}

// checkSilence probes quiet connections, and drops those that stay quiet. A busy HTTP/1.1 connection cannot carry a
// probe, so any response from its address counts for it.
func (a *address) checkSilence() {
	connections := a.connections()
	isAddressHeard := false
	for _, c := range connections {
		if c.socket.hasRead.Swap(false) {
			isAddressHeard = true
			c.quietTicks = 0
		} else if c.calls > 0 || c.socket.isAwaited.Load() {
			c.quietTicks++
		}
	}

	var needsProbe, isSilent bool
	for _, c := range connections {
		switch {
		case !c.isMultiplexed() && isAddressHeard:
			c.quietTicks = 0
		case c.quietTicks >= silenceTicks:
			c.isSilent.Store(true)
			c.close()
			isSilent = true
		case c.quietTicks == probeTicks && c.isMultiplexed():
			go c.probe(a.pool.open)
		case c.quietTicks == probeTicks:
			needsProbe = true
		}
	}
	if isSilent {
		a.closeIdle()
		a.leave()
	} else if needsProbe {
		go a.probe()
	}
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

// closeIdle follows a silent connection, because the idle ones have probably died with it.
func (a *address) closeIdle() {
	for _, c := range a.connections() {
		if c.calls == 0 {
			c.close()
		}
	}
}

// leave moves on even if no call is left to report the failure, because all callers have short deadlines.
func (a *address) leave() {
	a.pool.leave(Route{a.proxy, a})
}
