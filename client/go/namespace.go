// The sessions of a namespace. The client opens them as its locks need room, and closes them when they are idle.

package lockstep

import (
	"context"
	"errors"
	"slices"
	"time"
)

const (
	// claimsMax stays below the cluster's limit of 1,024 holds and waits per session.
	claimsMax          = 1000
	sessionIdleTimeout = time.Minute
)

var errSessionIdle = errors.New("the session was idle")

// A namespace exists while it has sessions or is opening one. The client's mutex guards it.
type namespace struct {
	sessions []*session
	// opened is nil unless a caller is opening a session, and is closed when that call ends.
	opened chan struct{}
	// failure is that call's latest failed attempt, for the errors of the callers that wait for it.
	failure error
}

// reserve returns a live session with room for one claim, until unreserve. The caller must be a task.
func (c *Client) reserve(ctx context.Context, name string) (*session, error) {
	for ctx.Err() == nil {
		c.mu.Lock()
		n := c.namespaces[name]
		if n == nil {
			n = &namespace{}
			c.namespaces[name] = n
		}
		// Preferring old sessions lets the surplus of a burst become idle.
		for _, s := range n.sessions {
			if s.claims < claimsMax && s.err() == nil {
				s.claims++
				c.mu.Unlock()
				return s, nil
			}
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
		} else if err := c.addSession(ctx, name, n); err != nil {
			return nil, err
		}
	}
	return nil, interrupted(ctx, nil)
}

// reserveIn is like reserve for a private session, whose owner limits its claims.
func (c *Client) reserveIn(s *session) {
	c.mu.Lock()
	defer c.mu.Unlock()
	s.claims++
}

func (c *Client) unreserve(s *session) {
	c.mu.Lock()
	defer c.mu.Unlock()
	s.claims--
	s.usedAt = time.Now()
}

func (c *Client) addSession(ctx context.Context, name string, n *namespace) error {
	onRetry := func(failure error) {
		c.mu.Lock()
		defer c.mu.Unlock()
		n.failure = failure
	}
	// Each acquire retries a quota for its own wait, so that a try never queues behind a longer one.
	s, err := c.openSession(ctx, &request{name: name, onRetry: onRetry, quotaDeadline: waitUntil(time.Now())})

	c.mu.Lock()
	defer c.mu.Unlock()
	close(n.opened)
	n.opened = nil
	n.failure = nil
	if err != nil {
		c.pruneNamespace(name)
		return err
	}
	n.sessions = append(n.sessions, s)
	c.spawn(func() {
		s.keepAlive()
		c.removeSession(s)
		s.close()
	})
	return nil
}

func (c *Client) endIfIdle(s *session) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if s.claims == 0 && time.Since(s.usedAt) >= sessionIdleTimeout {
		s.end(errSessionIdle)
	}
}

func (c *Client) removeSession(s *session) {
	c.mu.Lock()
	defer c.mu.Unlock()
	n := c.namespaces[s.namespace]
	n.sessions = slices.DeleteFunc(n.sessions, func(other *session) bool { return other == s })
	c.pruneNamespace(s.namespace)
}

func (c *Client) pruneNamespace(name string) {
	if n := c.namespaces[name]; len(n.sessions) == 0 && n.opened == nil {
		delete(c.namespaces, name)
	}
}
