// Extra sessions, which widen the window of a busy namespace. See docs/design/http-clients.md.
//
// They count towards the principal's max_sessions, so each is used only briefly. Opening its successor shows whether
// the quota still has room. The client's mutex guards all state in this file.

package lockstep

import (
	"context"
	"time"
)

const (
	// crowdedMin is how long acquires must wait for the window, while others are answered, before a session is added.
	crowdedMin = 250 * time.Millisecond
	// answerGapMax is the longest time between two answers that is no outage.
	answerGapMax = time.Second
	// extraTerm is how long an extra session takes new acquires. It then drains.
	extraTerm = 10 * time.Second
	// activeExtrasMax limits a namespace's extra sessions that take acquires, and extrasMax also those that drain.
	activeExtrasMax = 3
	extrasMax       = 2 * activeExtrasMax
	// extraPause is how long a client opens no extra session after a refusal for a quota.
	extraPause = time.Minute
)

// A crowding measures how long a namespace's queue has been moving without getting empty.
type crowding struct {
	// since is zero if the queue has been empty since the latest answer.
	since, answeredAt time.Time
}

// onAnswer reports whether the queue needs another session. After an outage, it starts over.
func (c *crowding) onAnswer(now time.Time) bool {
	if c.since.IsZero() || now.Sub(c.answeredAt) > answerGapMax {
		c.since = now
	}
	c.answeredAt = now
	if now.Sub(c.since) < crowdedMin {
		return false
	}
	c.since = now
	return true
}

func (n *namespace) hasRoomForExtra() bool {
	total, active := n.openingExtras, n.openingExtras
	for _, s := range n.sessions {
		if s.isExtra {
			total++
			if !s.isDraining {
				active++
			}
		}
	}
	return total < extrasMax && active < activeExtrasMax
}

// addExtraLocked opens a session in the background, if the limits allow. A predecessor stays open until the reply.
func (c *Client) addExtraLocked(n *namespace, predecessor *session) {
	if c.open.Err() != nil || time.Now().Before(c.extrasPausedUntil) || !n.hasRoomForExtra() {
		return
	}
	n.openingExtras++
	if predecessor != nil {
		predecessor.claims++
	}
	c.spawn(func() {
		if predecessor != nil {
			defer c.unreserve(predecessor)
		}
		c.openExtra(n)
	})
}

func (c *Client) openExtra(n *namespace) {
	// A close of the client waits for the reply, so that it can close this session too.
	ctx, cancel := context.WithTimeout(c.cleanup, c.callTimeout)
	defer cancel()
	s, err := c.openSession(ctx, &request{name: n.name, waitUntil: waitUntil(time.Now())})

	c.mu.Lock()
	defer c.mu.Unlock()
	n.openingExtras--
	if err != nil {
		c.pruneNamespace(n)
		return
	}
	s.isExtra = true
	if time.Now().Before(c.extrasPausedUntil) {
		s.drainLocked()
	}
	c.startSessionLocked(n, s)
	go func() {
		if sleep(s.ctx, extraTerm) {
			c.endTerm(n, s)
		}
	}()
}

// endTerm drains an extra session, and replaces it if it is still in use.
func (c *Client) endTerm(n *namespace, s *session) {
	c.mu.Lock()
	defer c.mu.Unlock()
	s.isDraining = true
	if time.Since(s.admittedAt) < crowdedMin {
		c.addExtraLocked(n, s)
	}
	s.endIfDrainedLocked()
}

// onSessionRefused hands the quota of all extra sessions back, because another client may need a first session.
func (c *Client) onSessionRefused() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.extrasPausedUntil = time.Now().Add(extraPause)
	for _, n := range c.namespaces {
		for _, s := range n.sessions {
			if s.isExtra {
				s.drainLocked()
			}
		}
	}
}

func (s *session) drainLocked() {
	s.isDraining = true
	s.endIfDrainedLocked()
}

func (s *session) endIfDrainedLocked() {
	if s.isDraining && s.claims == 0 {
		s.end(errSessionIdle)
	}
}
