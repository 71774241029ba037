// The local deadline of a session, lock or lease.

package lockstep

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"lockstep/internal/clock"
)

// validity is the part of a reply that says how long a session or grant lasts.
type validity struct {
	// ValidMS is nil for a grant that lasts as long as its session.
	ValidMS  *int64 `json:"valid_ms"`
	WaitedMS int64  `json:"waited_ms"`
}

// A lifetime is a context with a deadline that can be extended until it passes. Its end is final.
//
// Only the monotonic clock ends it, or one step of the wall clock would end every hold in a fleet. If just the wall
// clock is past the deadline, the machine may have been suspended, and the cluster must confirm the lifetime.
type lifetime struct {
	ctx    context.Context
	cancel context.CancelCauseFunc
	// expired is the cause if the deadline passes.
	expired error
	// confirm asks the cluster, and extends or ends the lifetime. It must be set before the first isConfirmed.
	confirm func()

	// validUntil is the monotonic deadline, or nil if there is none or the lifetime is ending. Callers read it without the
	// mutex, which a renewal needs.
	validUntil atomic.Pointer[time.Time]

	mu       sync.Mutex
	deadline clock.Instant
	// timer is nil if there is no deadline.
	timer        *time.Timer
	isConfirming bool
	// setbacks, if set, is incremented before a loss, and before the deadline on the wall clock moves back. See [survey].
	setbacks *atomic.Uint64
	// onEnd, if set, is called with the mutex, before the end is visible.
	onEnd func(cause error)
	// followers are called with the mutex, once the end is visible. The array has room for those of a lock in Do.
	followers      []func(cause error)
	followersArray [2]func(cause error)
}

func newLifetime(parent context.Context, expired error) *lifetime {
	l := &lifetime{expired: expired}
	l.followers = l.followersArray[:0]
	l.ctx, l.cancel = context.WithCancelCause(parent)
	return l
}

// end ends the lifetime, unless it has ended before.
func (l *lifetime) end(cause error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.endLocked(cause)
	if l.timer != nil {
		l.timer.Stop()
	}
}

func (l *lifetime) endLocked(cause error) {
	if l.ctx.Err() != nil {
		return
	}
	// A survey that sees the setback must wait for the end.
	l.validUntil.Store(nil)
	if l.setbacks != nil && !errors.Is(cause, ErrReleased) && !errors.Is(cause, ErrClosed) {
		l.setbacks.Add(1)
	}
	if l.onEnd != nil {
		l.onEnd(cause)
	}
	l.cancel(cause)
	for _, follower := range l.followers {
		follower(cause)
	}
}

// follow is a cheaper [context.AfterFunc] for the lifetime of a lock, whose context has no parent. The follower must not
// block.
func (l *lifetime) follow(follower func(cause error)) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if cause := context.Cause(l.ctx); cause != nil {
		follower(cause)
	} else {
		l.followers = append(l.followers, follower)
	}
}

// reportTo sets setbacks and onEnd. It calls onEnd at once if the lifetime has ended.
func (l *lifetime) reportTo(setbacks *atomic.Uint64, onEnd func(cause error)) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if err := l.errLocked(); err != nil {
		onEnd(err)
	}
	l.setbacks = setbacks
	l.onEnd = onEnd
}

// limit returns the earlier of an instant and the deadline, on each clock.
func (l *lifetime) limit(instant clock.Instant) clock.Instant {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.timer == nil {
		return instant
	}
	return instant.Min(l.deadline)
}

// err returns why the lifetime has ended, or nil. It reads the clock, because the timer is late after a pause.
func (l *lifetime) err() error {
	if until := l.validUntil.Load(); until != nil && time.Until(*until) > 0 && !isDone(l.ctx.Done()) {
		return nil
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.errLocked()
}

func (l *lifetime) errLocked() error {
	if l.timer != nil && time.Until(l.deadline.Monotonic) <= 0 {
		l.endLocked(l.expired)
	}
	return context.Cause(l.ctx)
}

// isPastDeadline reports whether the deadline has passed, even if the lifetime has ended for another reason.
func (l *lifetime) isPastDeadline() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.timer != nil && time.Until(l.deadline.Monotonic) <= 0
}

// isConfirmed reports whether the wall clock is before the deadline. Otherwise it starts a confirmation.
func (l *lifetime) isConfirmed() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.timer == nil || clock.Now().Wall.Before(l.deadline.Wall) {
		return true
	}
	if !l.isConfirming {
		l.isConfirming = true
		go func() {
			l.confirm()
			sleep(l.ctx, backoffMin)
			l.mu.Lock()
			defer l.mu.Unlock()
			l.isConfirming = false
		}()
	}
	return false
}

// extend applies a reply's validity. It counts from the send, because the reply may have been delayed.
func (l *lifetime) extend(sentAt clock.Instant, v validity) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if v.ValidMS == nil || l.errLocked() != nil {
		return
	}
	deadline := sentAt.Add(millis(v.WaitedMS + *v.ValidMS))
	if l.setbacks != nil && deadline.Wall.Before(l.deadline.Wall) {
		l.setbacks.Add(1)
	}
	// Keeping the later one would disable the check after a backward step of the wall clock.
	l.deadline.Wall = deadline.Wall
	if deadline.Monotonic.After(l.deadline.Monotonic) {
		l.deadline.Monotonic = deadline.Monotonic
		l.validUntil.Store(&deadline.Monotonic)
		if l.timer != nil {
			l.timer.Stop()
		}
		l.timer = time.AfterFunc(time.Until(deadline.Monotonic), func() { l.err() })
	}
}

// remaining returns the time until either clock reaches the deadline, or 0 after that.
func (l *lifetime) remaining() time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	now := clock.Now()
	return max(min(l.deadline.Monotonic.Sub(now.Monotonic), l.deadline.Wall.Sub(now.Wall)), 0)
}
