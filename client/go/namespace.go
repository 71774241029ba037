// The sessions of a namespace. The client opens them as its locks need room, and closes them when they are idle.

package lockstep

import (
	"container/list"
	"context"
	"errors"
	"slices"
	"time"
)

const (
	// claimsMax stays below the cluster's limit of 1,024 holds and waits per session.
	claimsMax          = 1000
	sessionIdleTimeout = time.Minute
	// namespaceTransitMax limits the acquires in transit of all its sessions, including those that are full or draining.
	namespaceTransitMax = (1 + activeExtrasMax) * transitMax
)

var errSessionIdle = errors.New("the session was idle")

// A namespace exists while it has sessions or is opening one. The client's mutex guards it.
type namespace struct {
	name     string
	sessions []*session
	// opened is nil unless a caller is opening a session, and is closed when that call ends.
	opened chan struct{}
	// failure is that call's latest failed attempt, for the errors of the callers that wait for it.
	failure error
	// queue has a channel for each caller that waits for a place in a window. It receives the result of admit.
	queue         list.List
	crowding      crowding
	openingExtras int
}

// reserve returns a live session with room for one claim, until unreserve, and takes a place in its window. The caller
// must be a task.
func (c *Client) reserve(ctx context.Context, name string) (*session, error) {
	for ctx.Err() == nil {
		c.mu.Lock()
		n := c.namespaces[name]
		if n == nil {
			n = &namespace{name: name}
			c.namespaces[name] = n
		}
		var s *session
		mustWait := n.queue.Len() > 0
		if !mustWait {
			s, mustWait = n.admit()
		}
		if mustWait {
			admitted := make(chan *session, 1)
			waiter := n.queue.PushBack(admitted)
			c.mu.Unlock()
			if s := c.awaitPlace(ctx, n, waiter, admitted); s != nil {
				return s, nil
			}
			continue
		}
		if s != nil {
			c.mu.Unlock()
			return s, nil
		}
		opened := n.opened
		if opened == nil {
			n.opened = make(chan struct{})
		}
		c.mu.Unlock()

		if opened != nil {
			select {
			case <-opened:
			case <-ctx.Done():
				c.mu.Lock()
				failure := n.failure
				c.mu.Unlock()
				return nil, interrupted(ctx, failure)
			}
		} else if err := c.addSession(ctx, n); err != nil {
			return nil, err
		}
	}
	return nil, interrupted(ctx, nil)
}

// admit reserves a claim and a place. If it returns neither a session nor mustWait, the caller must open a session.
func (n *namespace) admit() (chosen *session, mustWait bool) {
	var first, extra *session
	inTransit := 0
	for _, s := range n.sessions {
		inTransit += len(s.window.places)
		switch {
		case s.claims >= claimsMax || s.isDraining:
		// Preferring old sessions lets the surplus of a burst become idle.
		case !s.isExtra && first == nil && s.err() == nil:
			first = s
		case s.isExtra && extra == nil && s.window.hasRoom() && s.err() == nil:
			extra = s
		}
	}
	if first == nil {
		return nil, false
	}
	chosen = extra
	if first.window.hasRoom() {
		chosen = first
	}
	if chosen == nil || inTransit >= namespaceTransitMax {
		return nil, true
	}
	if chosen.isExtra {
		chosen.admittedAt = time.Now()
	}
	chosen.claims++
	chosen.window.places <- struct{}{}
	return chosen, false
}

// admitQueue gives the free places to the callers that have waited longest.
func (n *namespace) admitQueue() {
	for n.queue.Len() > 0 {
		s, mustWait := n.admit()
		if mustWait {
			return
		}
		n.queue.Remove(n.queue.Front()).(chan *session) <- s
	}
	n.crowding = crowding{}
}

// awaitPlace returns nil if ctx ends first, or if a session must be opened.
func (c *Client) awaitPlace(ctx context.Context, n *namespace, waiter *list.Element, admitted <-chan *session) *session {
	select {
	case s := <-admitted:
		return s
	case <-ctx.Done():
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(admitted) > 0 {
		return <-admitted // The acquire fails, and gives its reservation back.
	}
	n.queue.Remove(waiter)
	return nil
}

// onRoom passes on a place that an acquire has left.
func (c *Client) onRoom(n *namespace, isAnswered bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	n.admitQueue()
	if isAnswered && n.queue.Len() > 0 && n.crowding.onAnswer(time.Now()) {
		c.addExtraLocked(n, nil)
	}
}

// reserveIn is like reserve for a private session, whose owner limits its claims.
func (c *Client) reserveIn(ctx context.Context, s *session) error {
	ctx, cancel := join(ctx, s.ctx)
	defer cancel()
	if err := s.window.places.enter(ctx); err != nil {
		return s.explain(err)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	s.claims++
	return nil
}

func (c *Client) unreserve(s *session) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if s.claims--; s.claims == 0 {
		s.usedAt = time.Now()
	}
	s.endIfDrainedLocked()
}

func (c *Client) addSession(ctx context.Context, n *namespace) error {
	onRetry := func(failure error) {
		c.mu.Lock()
		defer c.mu.Unlock()
		n.failure = failure
	}
	// Each acquire retries a quota for its own wait, so that a try never queues behind a longer one.
	s, err := c.openSession(ctx, &request{name: n.name, onRetry: onRetry, waitUntil: waitUntil(time.Now())})

	c.mu.Lock()
	defer c.mu.Unlock()
	close(n.opened)
	n.opened = nil
	n.failure = nil
	if err != nil {
		c.pruneNamespace(n)
		return err
	}
	c.startSessionLocked(n, s)
	return nil
}

func (c *Client) startSessionLocked(n *namespace, s *session) {
	s.window.onRoom = func(isAnswered bool) { c.onRoom(n, isAnswered) }
	n.sessions = append(n.sessions, s)
	n.admitQueue()
	c.spawn(func() {
		s.keepAlive()
		c.removeSession(n, s)
		s.close()
	})
}

func (c *Client) endIfIdle(s *session) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if s.claims == 0 && time.Since(s.usedAt) >= sessionIdleTimeout {
		s.end(errSessionIdle)
	}
}

func (c *Client) removeSession(n *namespace, s *session) {
	c.mu.Lock()
	defer c.mu.Unlock()
	n.sessions = slices.DeleteFunc(n.sessions, func(other *session) bool { return other == s })
	n.admitQueue()
	c.pruneNamespace(n)
}

func (c *Client) pruneNamespace(n *namespace) {
	if len(n.sessions) == 0 && n.opened == nil && n.openingExtras == 0 {
		delete(c.namespaces, n.name)
	}
}
