// The locks that a client holds, and the warnings about two mistakes: discarding a lock, and waiting for one's own.

package lockstep

import (
	"context"
	"maps"
	"runtime"
	"slices"
	"sync"
	"time"

	"lockstep/internal/clock"
	"lockstep/internal/testhook"
)

const (
	// ownWaitMax is how long one hold may block a wait of the same client without a warning.
	ownWaitMax  = 10 * time.Second
	ownHoldHint = "this client holds it, and locks are not reentrant"
)

func init() {
	testhook.Revoke = func(client any, name string) {
		for _, lock := range client.(*Client).holds.current(name) {
			lock.lose(errHoldEnded)
		}
	}
}

// A holdIndex has a client's locks and leases by name.
type holdIndex struct {
	mu    sync.Mutex
	locks map[holdKey]map[*lockState]*Lock
}

// A holdKey keeps exclusive locks apart from the possibly many other holds of a name. A lease is never isExclusive.
type holdKey struct {
	name        string
	isExclusive bool
}

func (l *Lock) holdKey() holdKey {
	return holdKey{name: l.name, isExclusive: l.claim != nil && l.claim.isExclusive}
}

func (h *holdIndex) add(lock *Lock) {
	key := lock.holdKey()
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.locks[key] == nil {
		h.locks[key] = map[*lockState]*Lock{}
	}
	h.locks[key][lock.lockState] = lock
}

func (h *holdIndex) remove(lock *Lock) {
	key := lock.holdKey()
	h.mu.Lock()
	defer h.mu.Unlock()
	delete(h.locks[key], lock.lockState)
	if len(h.locks[key]) == 0 {
		delete(h.locks, key)
	}
}

// list may include holds that have just ended.
func (h *holdIndex) list(key holdKey) []*Lock {
	h.mu.Lock()
	defer h.mu.Unlock()
	return slices.Collect(maps.Values(h.locks[key]))
}

// current returns the holds of a lock that have not ended.
func (h *holdIndex) current(name string) []*Lock {
	locks := append(h.list(holdKey{name: name, isExclusive: true}), h.list(holdKey{name: name})...)
	return slices.DeleteFunc(locks, func(lock *Lock) bool { return lock.Err() != nil })
}

// oldest returns the earliest current hold of a lock, or nil. Another process can release a lease, so a lease counts
// only if it is among the holders that the cluster has reported.
func (h *holdIndex) oldest(name string, reported []Holder) *Lock {
	var oldest *Lock
	for _, lock := range h.current(name) {
		isReported := slices.ContainsFunc(reported, func(holder Holder) bool { return holder.Token == lock.token })
		if lock.claim == nil && !isReported {
			continue
		}
		if oldest == nil || lock.grantedAt.Before(oldest.grantedAt) {
			oldest = lock
		}
	}
	return oldest
}

// warnOfOwnHold runs from ownWaitMax after the start of a wait, until its end.
func (c *Client) warnOfOwnHold(waiting context.Context, name string) {
	isUnloggedLease := func(lock *Lock) bool { return lock.claim == nil && !lock.hasLoggedWait.Load() }
	for waiting.Err() == nil {
		var info LockInfo
		if slices.ContainsFunc(c.holds.current(name), isUnloggedLease) {
			info, _ = c.Get(waiting, name)
		}
		delay := ownWaitMax
		if lock := c.holds.oldest(name, info.Holders); lock != nil {
			if age := time.Since(lock.grantedAt); age < ownWaitMax {
				delay -= age
			} else if !lock.hasLoggedWait.Swap(true) {
				c.logger.WarnContext(waiting, "lockstep: still waiting for a lock: "+ownHoldHint, "name", name, "fence", lock.fence)
			}
		}
		sleep(waiting, delay)
	}
}

// handOut returns a handle for the application. The client keeps no reference to it, so it can become garbage.
func (l *Lock) handOut() *Lock {
	handle := &Lock{l.lockState}
	// A finalizer runs outside any bubble of testing/synctest, so using the lock's channels would crash the test.
	if !clock.IsInBubble() {
		runtime.SetFinalizer(handle, (*Lock).warnIfHeld)
	}
	return handle
}

// warnIfHeld does not release the lock, because its work may still be running.
func (l *Lock) warnIfHeld() {
	if l.Err() == nil {
		l.client.logger.Warn("lockstep: a lock was discarded and never released, so it stays held; call Release, or use Do",
			"name", l.name, "fence", l.fence)
	}
}
