// The local deadline of a session, lock or lease.

package lockstep

import (
	"context"
	"sync"
	"time"
)

// validity is the part of a reply that says how long a session or grant lasts.
type validity struct {
	// ValidMS is nil for a grant that lasts as long as its session.
	ValidMS  *int64 `json:"valid_ms"`
	WaitedMS int64  `json:"waited_ms"`
}

// A lifetime is a context with a deadline that can be extended until it passes. Its end is final.
type lifetime struct {
	ctx context.Context
	end context.CancelCauseFunc
	// expired is the cause if the deadline passes.
	expired error

	mu       sync.Mutex
	deadline time.Time
	// timer is nil if there is no deadline.
	timer *time.Timer
}

func newLifetime(parent context.Context, expired error) *lifetime {
	l := &lifetime{expired: expired}
	l.ctx, l.end = context.WithCancelCause(parent)
	context.AfterFunc(l.ctx, func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		if l.timer != nil {
			l.timer.Stop()
		}
	})
	return l
}

// err returns why the lifetime has ended, or nil. It reads the clock, because the timer is late after a pause.
func (l *lifetime) err() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.errLocked()
}

func (l *lifetime) errLocked() error {
	if l.timer != nil && !time.Now().Before(l.deadline) {
		l.end(l.expired)
	}
	return context.Cause(l.ctx)
}

// extend applies a reply's validity. It counts from the send, because the reply may have been delayed.
func (l *lifetime) extend(sentAt time.Time, v validity) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if v.ValidMS == nil || l.errLocked() != nil {
		return
	}
	if deadline := sentAt.Add(millis(v.WaitedMS + *v.ValidMS)); deadline.After(l.deadline) {
		l.deadline = deadline
		if l.timer != nil {
			l.timer.Stop()
		}
		l.timer = time.AfterFunc(time.Until(deadline), func() { l.err() })
	}
}

// remaining returns the time until the deadline, or 0 after it.
func (l *lifetime) remaining() time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	return max(time.Until(l.deadline), 0)
}
