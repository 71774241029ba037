// A session that has passed its deadline. Its locks are lost for good, but the cluster may still have them, because
// sessions do not expire during an outage. The work of Do and DoAll then keeps its locks until it has returned.

package lockstep

import (
	"context"
	"slices"
	"time"
)

// keptWarningDelay is how long work may keep a lost lock without a warning.
const keptWarningDelay = 10 * time.Second

// keeping makes work keep its locks after a loss. Leaders and partitions do not, because one hung task would then stop
// a whole service.
func keeping[G guard](work func(context.Context, G) error, locks ...*Lock) func(context.Context, G) error {
	return func(ctx context.Context, held G) error {
		setKept(locks, true)
		// All end before any is released, so that the last set of a session is expired as a whole.
		defer setKept(locks, false)
		if slices.ContainsFunc(locks, func(lock *Lock) bool { return lock.claim.session.err() != nil }) {
			return nil // The session may have ended without this block. The release reports the loss.
		}
		return work(ctx, held)
	}
}

func setKept(locks []*Lock, isKept bool) {
	for _, lock := range locks {
		lock.claim.isKept.Store(isKept)
	}
}

// needsSession reports whether a running block keeps the hold. A max-hold ends that.
func (c *claim) needsSession() bool {
	return c.isKept.Load() && !c.lock.life.isPastDeadline()
}

// keptNames returns the locks for which a lost session is renewed.
func (s *session) keptNames() []string {
	var names []string
	for _, claim := range s.listClaims() {
		if claim.needsSession() {
			names = append(names, claim.lock.name)
		}
	}
	return names
}

// keepForBlocks renews a lost session until no block needs it, or the cluster has ended it. It releases nothing before
// the first renewal, so work that stops during the outage ends in one expiry.
func (s *session) keepForBlocks() {
	warning := time.AfterFunc(keptWarningDelay, func() {
		if names := s.keptNames(); len(names) > 0 {
			s.client.logger.Warn("lockstep: a lost lock is still kept after 10 s, unless the cluster has expired it; "+
				"work must return when its context ends", "names", firstNames(names))
		}
	})
	defer warning.Stop()
	for s.keeping.Err() == nil && len(s.keptNames()) > 0 {
		err := s.call(s.keeping, &request{method: methodKeepAlive, name: s.namespace}, nil)
		if endsSession(err) {
			return
		}
		if err == nil {
			s.isRenewedAfterLoss.Store(true)
			for _, claim := range s.listClaims() {
				if !claim.needsSession() {
					go claim.free()
				}
			}
		}
		sleep(s.keeping, s.ttl/3)
	}
}

// releaseKept ends a block's use of its lock. If the session was renewed after its loss, it returns true, and calls finish
// once the lock is released or the session has expired.
func (c *claim) releaseKept(finish func(error)) bool {
	s := c.session
	c.isKept.Store(false)
	if !c.hasBlock || s.err() != s.expired {
		return false
	}
	isLast := len(s.keptNames()) == 0
	if isLast {
		s.endKeeping()
	}
	if !s.isRenewedAfterLoss.Load() {
		return false
	}
	go func() {
		if isLast {
			<-s.unclosed.Done()
		} else {
			c.free()
		}
		finish(nil)
	}()
	return true
}

// free releases one hold of a lost session. A release would cancel a lock-delay, so it waits that out in the background.
func (c *claim) free() {
	c.freeOnce.Do(func() {
		if c.lockDelay == 0 {
			_ = c.sendRelease()
			return
		}
		go func() {
			if sleep(c.session.releasing, c.lockDelay) {
				_ = c.sendRelease()
			}
		}()
	})
}
