// Internals for the tests of package lockstep_test.

package lockstep

// EndRotationGrace makes the current rejection of the client's credentials look older than the grace period.
func (c *Client) EndRotationGrace() {
	c.transport.mu.Lock()
	defer c.transport.mu.Unlock()
	c.transport.rejectedAt = c.transport.rejectedAt.Add(-rotationGrace)
}

// AgeSessions makes the client's sessions look unused for as long as the idle timeout.
func (c *Client) AgeSessions() {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, n := range c.namespaces {
		for _, s := range n.sessions {
			s.usedAt = s.usedAt.Add(-sessionIdleTimeout)
		}
	}
}

// NamespaceCount returns the number of namespaces for which the client has state.
func (c *Client) NamespaceCount() int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return len(c.namespaces)
}

// StopSessionTimer reports whether the timer of the lock's session was still pending.
func (l *Lock) StopSessionTimer() bool {
	s := l.claim.session.lifetime
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.timer.Stop()
}

// BlockHold makes every check of the client's only hold of a lock wait, until unblock is called.
func (c *Client) BlockHold(name string) (unblock func()) {
	life := c.holds.current(name)[0].life
	life.mu.Lock()
	return life.mu.Unlock
}

// StopTimer reports whether the timer of the lock's max-hold was still pending.
func (l *Lock) StopTimer() bool {
	l.life.mu.Lock()
	defer l.life.mu.Unlock()
	return l.life.timer.Stop()
}

// RenewSession sends a keep-alive for the lock's session, and waits for its result.
func (l *Lock) RenewSession() { l.claim.session.renew() }

// EndSession ends the lock's session, as a reply of the cluster would.
func (l *Lock) EndSession() { l.claim.session.end(errSessionEnded) }

// ReservationCount returns the number of claims, places in windows, and callers that wait for a place.
func (c *Client) ReservationCount() (count int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, n := range c.namespaces {
		count += n.queue.Len()
		for _, s := range n.sessions {
			count += s.claims + len(s.window.places)
		}
	}
	return count
}
