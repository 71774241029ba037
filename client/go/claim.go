// One acquire of a session, from its request to its release or cancel.

package lockstep

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"
)

var (
	errMaxHold   = errors.New("it reached its maximum hold time")
	errHoldEnded = errors.New("it was revoked or has expired")
)

type claim struct {
	session     *session
	place       place
	requestID   uint64
	isExclusive bool
	lockDelay   time.Duration
	lock        *Lock
	// hasBlock means that a block releases the lock. It does not change once the client is closed.
	hasBlock bool
	// isKept means that running work keeps the lock after a loss. freeOnce releases it in a session that is lost.
	isKept   atomic.Bool
	freeOnce sync.Once
	// changes is the counter as of which the lock's state is known. It starts at the value before the acquire, so
	// that a revoke that overtakes the grant's reply is noticed too.
	changes      uint64
	valueVersion atomic.Uint64
}

// acquire makes one acquire, and cancels it unless it returns the lock. It takes over the caller's reservation and place.
func (s *session) acquire(ctx context.Context, r *request) (*Lock, error) {
	c := &claim{session: s, place: place{window: s.window}, isExclusive: r.mode == "MODE_EXCLUSIVE", lockDelay: r.lockDelay}
	if c.lockDelay != 0 {
		s.delayedClaims.Add(1)
	}
	ctx, cancel := join(ctx, s.ctx)
	defer cancel()
	grant, err := c.request(ctx, r)
	if err == nil {
		c.lock = newLock(s.client, r.name, grant, c, errMaxHold)
		c.lock.hasLockDelay = r.lockDelay != 0
		c.lock.life.confirm = func() { c.confirm(r) }
		c.lock.sendRelease = c.release
		err = c.add()
	}
	if err == nil {
		return c.lock, nil
	}

	// The end of this claim can close a draining session, which must not replace its error.
	result := s.explain(err)
	if !r.needsCancel(err) || reasonOf(err) == "STALE_REQUEST" {
		c.place.leave()
		c.forget()
	} else if s.endIfClosed() {
		c.place.leave()
		r.cancelled = s.unclosed.Done() // The close of the session cancels the acquire.
	} else {
		cancelled := make(chan struct{})
		r.cancelled = cancelled
		s.client.spawn(func() {
			defer close(cancelled)
			_ = c.drop(&request{method: methodCancel, name: r.name}, nil)
		})
	}
	return nil, result
}

// explain returns the error for an acquire that has failed with err, possibly because the session has ended.
func (s *session) explain(err error) error {
	if s.err() != nil {
		return errAcquireAgain
	}
	return err
}

// request polls for the claim's grant. It leaves the claim's place in the window only if it gets a reply.
func (c *claim) request(ctx context.Context, r *request) (*grant, error) {
	s := c.session
	c.changes = s.changes.Load()
	s.mu.Lock()
	isContended := s.beginPendingLocked(r)
	s.mu.Unlock()
	defer s.endPending(r)
	// A contended acquire that can wait is sent alone. In a batch, it would need a second request.
	if !isContended || !r.isLongPoll {
		r.batcher = s.acquires
	}
	r.place = &c.place
	grant, err := poll(ctx, s.call, r)
	c.requestID = r.id
	return grant, err
}

// beginPendingLocked counts an acquire, and reports whether it may have to wait for another pending one. Shared acquires
// do not wait for each other.
func (s *session) beginPendingLocked(r *request) (isContended bool) {
	pending := s.pending[r.name]
	pending.total++
	if r.mode == "MODE_SHARED" {
		pending.shared++
	}
	s.pending[r.name] = pending
	return pending.total > 1 && pending.shared < pending.total
}

func (s *session) endPending(r *request) {
	s.mu.Lock()
	defer s.mu.Unlock()
	pending := s.pending[r.name]
	pending.total--
	if r.mode == "MODE_SHARED" {
		pending.shared--
	}
	if pending.total == 0 {
		delete(s.pending, r.name)
	} else {
		s.pending[r.name] = pending
	}
}

// add registers the lock for the session's notifications, unless it has already ended.
func (c *claim) add() error {
	s := c.session
	s.mu.Lock()
	defer s.mu.Unlock()
	err := c.lock.Err()
	if err == nil {
		s.locks[c.requestID] = c
	}
	return err
}

// remove reports whether the lock was still registered. The caller then owns its reservation.
func (c *claim) remove() bool {
	s := c.session
	s.mu.Lock()
	defer s.mu.Unlock()
	_, isRegistered := s.locks[c.requestID]
	delete(s.locks, c.requestID)
	return isRegistered
}

// onEnded records that the cluster no longer has the hold. If its release has started, that is the likely cause.
func (c *claim) onEnded() {
	c.lock.lose(errHoldEnded)
	if errors.Is(c.lock.Err(), ErrLost) && c.remove() {
		c.forget()
	}
}

// forget frees the reservation of a claim that the cluster is known not to have.
func (c *claim) forget() {
	if c.lockDelay != 0 {
		c.session.delayedClaims.Add(-1)
	}
	c.session.client.unreserve(c.session)
}

// confirm repeats the acquire, whose reply has the rest of the maximum hold time. It is never executed twice.
func (c *claim) confirm(acquire *request) {
	grant, err := poll(c.lock.Context(), c.session.call, acquire)
	if err == nil {
		c.lock.update(grant)
	} else if isEnded(err) {
		c.onEnded()
	}
}

func (c *claim) setValue(ctx context.Context, value string) error {
	var reply struct {
		Found bool `json:"found"`
	}
	body := fields{"request_id": c.requestID, "version": c.valueVersion.Add(1), "value": []byte(value)}
	err := c.session.call(ctx, &request{method: methodSetValue, name: c.lock.name, body: body}, &reply)
	if err == nil && !reply.Found {
		c.onEnded()
	}
	return err
}

// release returns errHoldEnded if the hold had certainly ended before.
func (c *claim) release() error {
	ended := c.session.err()
	if ended == errSessionEnded {
		return errHoldEnded
	}
	if ended != nil {
		return nil
	}
	return c.sendRelease()
}

func (c *claim) sendRelease() error {
	if !c.remove() {
		return nil
	}
	r := &request{method: methodRelease, name: c.lock.name, token: c.lock.token}
	r.batcher = c.session.releases
	err := c.drop(r, &r.reply)
	isReleased := r.reply.Released != nil && *r.reply.Released
	// If this client has ended the session, its own close may have overtaken the release.
	hasEnded := err == nil && !isReleased || endsSession(err) && c.session.err() == errSessionEnded
	if hasEnded && !r.mayHaveExecuted {
		return errHoldEnded
	}
	return nil
}

// drop sends a release or cancel for as long as the session lives, so that no lock is left without an owner. If it
// succeeds, it frees the claim's reservation.
func (c *claim) drop(r *request, reply any) error {
	s := c.session
	r.id = c.requestID
	for {
		err := s.callToDrop(r, reply)
		// Until its cancel arrives, an abandoned acquire may be a skipped request id.
		c.place.leave()
		if err == nil {
			c.forget()
			return nil
		}
		if endsSession(err) || s.releasing.Err() != nil {
			return err
		}
		s.client.transport.onRetry(s.releasing, r, err)
		sleep(s.releasing, s.ttl/3)
	}
}
