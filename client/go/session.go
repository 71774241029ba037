// Sessions. One session keeps all of a client's locks in a namespace alive, and is replaced when it ends.

package lockstep

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"
)

// A namespace has the current session for its locks.
type namespace struct {
	// turn is a mutex for session that a context can interrupt.
	turn    chan struct{}
	session *session
}

type session struct {
	*lifetime
	client    *Client
	namespace string
	// handle is a secret.
	handle string
	ttl    time.Duration

	mu            sync.Mutex
	lastRequestID uint64
	// changes is the latest change counter. The cluster increments it when it revokes a lock or asks for its release.
	changes uint64
	locks   map[uint64]*claim
}

// A claim is one acquire of a session.
type claim struct {
	requestID uint64
	lock      *Lock
	// changes is the counter as of which the lock's state is known. It starts at the value before the acquire, so
	// that a revoke that overtakes the grant's reply is noticed too.
	changes uint64
}

// session returns a live session for the namespace. The caller must be a task.
func (c *Client) session(ctx context.Context, name string) (*session, error) {
	c.mu.Lock()
	n := c.namespaces[name]
	if n == nil {
		n = &namespace{turn: make(chan struct{}, 1)}
		c.namespaces[name] = n
	}
	c.mu.Unlock()

	select {
	case n.turn <- struct{}{}:
		defer func() { <-n.turn }()
	case <-ctx.Done():
		return nil, interrupted(ctx, nil)
	}
	for n.session == nil || n.session.err() != nil {
		opened, err := c.openSession(ctx, name)
		if err != nil {
			return nil, err
		}
		n.session = opened
	}
	return n.session, nil
}

func (c *Client) openSession(ctx context.Context, namespace string) (*session, error) {
	var reply struct {
		validity
		Session string `json:"session"`
		TTLMS   int64  `json:"ttl_ms"`
	}
	body := fields{"namespace": namespace, "client_id": c.id, "ttl_ms": toMillis(c.ttl)}
	sentAt, err := c.transport.call(ctx, request{method: "open-session", name: namespace, body: body}, &reply)
	if err != nil {
		return nil, err
	}
	if reply.ValidMS == nil {
		return nil, errNotProxy
	}
	ttl := millis(reply.TTLMS)
	s := &session{
		lifetime:  newLifetime(c.open, fmt.Errorf("it could not be renewed within its TTL of %v", ttl)),
		client:    c,
		namespace: namespace,
		handle:    reply.Session,
		ttl:       ttl,
		locks:     map[uint64]*claim{},
	}
	s.extend(sentAt, reply.validity)
	c.spawn(func() {
		s.keepAlive()
		s.close()
	})
	return s, nil
}

// call sends a request of this session, and ends the session if the cluster has.
func (s *session) call(ctx context.Context, r request, reply any) (time.Time, error) {
	r.body["session"] = s.handle
	sentAt, err := s.client.transport.call(ctx, r, reply)
	if endsSession(err) {
		s.end(errors.New("the cluster expired or revoked this client's locks"))
	}
	return sentAt, err
}

// keepAlive renews the session until it ends.
func (s *session) keepAlive() {
	// Reading the locks must not delay a keep-alive.
	renewed := make(chan struct{}, 1)
	defer close(renewed)
	go func() {
		for range renewed {
			s.checkLocks()
		}
	}()

	// The timeout leaves time for another proxy, even behind a load balancer, where probes prove nothing.
	timeout := max(s.ttl/4, 400*time.Millisecond)
	r := request{method: "keep-alive", name: s.namespace, body: fields{}, timeout: timeout}
	// The next keep-alive is due when a third of the TTL has been used.
	for sleep(s.ctx, max(s.remaining()-s.ttl*2/3, s.ttl/20)) && s.err() == nil {
		var reply struct {
			validity
			Changes uint64 `json:"change_counter,string"`
		}
		sentAt, err := s.call(s.ctx, r, &reply)
		if err != nil {
			if s.err() == nil {
				s.client.transport.logRetry(s.ctx, r, err)
			}
			continue
		}
		s.extend(sentAt, reply.validity)
		s.mu.Lock()
		s.changes = reply.Changes
		s.mu.Unlock()
		select {
		case renewed <- struct{}{}:
		default:
		}
	}
}

// checkLocks reads the session if it has changed, and notifies the locks that were revoked or asked to release.
func (s *session) checkLocks() {
	// Only locks that were granted before the read is sent can be compared with it.
	var outdated []*claim
	s.mu.Lock()
	changes := s.changes
	for _, claim := range s.locks {
		if claim.changes != changes {
			outdated = append(outdated, claim)
		}
	}
	s.mu.Unlock()
	if len(outdated) == 0 {
		return
	}

	var reply struct {
		Claims []struct {
			RequestID        uint64 `json:"request_id,string"`
			ReleaseRequested bool   `json:"release_requested"`
		} `json:"claims"`
	}
	r := request{method: "get-session", name: s.namespace, body: fields{}}
	if _, err := s.call(s.ctx, r, &reply); err != nil {
		return // The next keep-alive tries again.
	}
	requested := map[uint64]bool{}
	for _, claim := range reply.Claims {
		requested[claim.RequestID] = claim.ReleaseRequested
	}
	for _, claim := range outdated {
		claim.changes = changes
		if isRequested, isHeld := requested[claim.requestID]; !isHeld {
			claim.lock.lose(errors.New("it was revoked"))
		} else if isRequested {
			claim.lock.requestRevoke()
		}
	}
}

// close ends the session in the cluster, which frees its waits at once.
func (s *session) close() {
	s.mu.Lock()
	hasLostLocks := len(s.locks) > 0 && !errors.Is(s.err(), ErrClosed)
	s.mu.Unlock()
	// Lost locks are left to expire, because closing would skip their lock-delay.
	if hasLostLocks {
		return
	}
	ctx, cancel := context.WithTimeout(s.client.cleanup, max(s.ttl, 2*closeTimeout))
	defer cancel()
	// After a failure, the session expires instead.
	_, _ = s.call(ctx, request{method: "close-session", name: s.namespace, body: fields{}}, nil)
}

// acquire makes one acquire, and cancels it unless it returns the lock. The caller must be a task.
func (s *session) acquire(ctx context.Context, name string, body fields) (*Lock, error) {
	s.mu.Lock()
	s.lastRequestID++
	claim := &claim{requestID: s.lastRequestID, changes: s.changes}
	s.mu.Unlock()

	ctx, cancel := join(ctx, s.ctx)
	defer cancel()
	body["request_id"] = claim.requestID
	grant, err := poll(ctx, s.call, request{method: "acquire", name: name, body: body})
	if err == nil {
		claim.lock = newLock(s.client, name, grant, s.lifetime, errors.New("it reached its maximum hold time"))
		err = claim.lock.Err()
	}
	if err != nil {
		if s.err() != nil {
			return nil, errAcquireAgain
		}
		if !errors.Is(err, ErrBusy) {
			s.client.spawn(func() { s.drop(claim, request{method: "cancel", name: name, body: fields{}}) })
		}
		return nil, err
	}

	claim.lock.sendRelease = func() error {
		s.drop(claim, request{method: "release", name: name, body: fields{"name": name, "token": grant.Token}})
		return nil
	}
	s.mu.Lock()
	s.locks[claim.requestID] = claim
	s.mu.Unlock()
	s.watch(claim)
	return claim.lock, nil
}

// watch passes the end of the session on to a lock, and logs the lock's loss.
func (s *session) watch(claim *claim) {
	lock := claim.lock
	stop := context.AfterFunc(s.ctx, func() { lock.Err() })
	context.AfterFunc(lock.Context(), func() {
		stop()
		if err := lock.Err(); errors.Is(err, ErrLost) && !errors.Is(err, ErrClosed) {
			s.client.logger.Warn("lockstep: lock lost", "name", lock.name, "fence", lock.fence, "error", err)
		}
	})
}

// drop sends a release or cancel for as long as the session lives, so that no lock is left without an owner.
func (s *session) drop(claim *claim, r request) {
	if s.err() != nil {
		return
	}
	s.mu.Lock()
	delete(s.locks, claim.requestID)
	s.mu.Unlock()

	r.body["request_id"] = claim.requestID
	for {
		_, err := s.call(s.ctx, r, nil)
		if err == nil || s.err() != nil {
			return
		}
		s.client.transport.logRetry(s.ctx, r, err)
		sleep(s.ctx, s.ttl/3)
	}
}
