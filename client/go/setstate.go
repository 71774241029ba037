// Whether all locks of a set are still held, at a cost per call that does not depend on their number.

package lockstep

import (
	"context"
	"errors"
	"sync"
	"time"

	"lockstep/internal/clock"
)

// A setState is the client's side of a [LockSet]. It has no reference to the application's handles.
type setState struct {
	client    *Client
	locks     []*Lock
	fences    map[string]uint64
	lockDelay time.Duration
	// ctx ends just before the first of the locks does.
	ctx context.Context
	end context.CancelCauseFunc

	mu     sync.Mutex
	latest survey
}

// A survey is the result of checking every lock of a set. A lock learns of a passed deadline, the end of its session or a
// close of the client only when it is checked, because timers and goroutines can be late. A survey therefore stands only
// until its deadline, a setback of any lifetime of the client, or that close. The zero value is outdated.
type survey struct {
	// deadline is the earliest of the unreleased locks and their sessions.
	deadline clock.Instant
	setbacks uint64
	isClosed bool
	// isLost means that a lock is lost, which is final. A timely close of the client counts as a release.
	isLost bool
}

func newSetState(client *Client) *setState {
	s := &setState{client: client, fences: map[string]uint64{}}
	s.ctx, s.end = context.WithCancelCause(context.Background())
	return s
}

// add must not be called after the first survey.
func (s *setState) add(lock *Lock) {
	s.locks = append(s.locks, lock)
	s.fences[lock.name] = lock.fence
	lock.life.reportTo(&s.client.setbacks, s.end)
}

// err returns the error of the first lock that has ended, or nil.
func (s *setState) err() error {
	if s.ctx.Err() == nil {
		s.current()
	}
	return context.Cause(s.ctx)
}

// check is like err, but also fails while any lock is unconfirmed after a suspend.
func (s *setState) check() error {
	if err := s.err(); err != nil {
		return err
	}
	if clock.Now().Wall.Before(s.current().deadline.Wall) {
		return context.Cause(s.ctx)
	}
	for _, lock := range s.locks {
		if err := lock.check(); err != nil {
			return err
		}
	}
	// The confirmations have moved the deadlines.
	s.mu.Lock()
	defer s.mu.Unlock()
	s.latest.deadline = clock.Instant{}
	return nil
}

// current returns the latest survey, or makes another if that is outdated.
func (s *setState) current() survey {
	s.mu.Lock()
	defer s.mu.Unlock()
	// These are read before the locks, so that an event during a survey outdates it.
	setbacks := s.client.setbacks.Load()
	isClosed := isDone(s.client.open.Done())
	now := clock.Now()
	isUnchanged := setbacks == s.latest.setbacks && isClosed == s.latest.isClosed
	if s.latest.isLost || isUnchanged && now.Monotonic.Before(s.latest.deadline.Monotonic) {
		return s.latest
	}

	s.latest = survey{deadline: now.Add(day), setbacks: setbacks, isClosed: isClosed}
	for _, lock := range s.locks {
		err := lock.Err()
		if errors.Is(err, ErrReleased) {
			continue
		}
		if err != nil && !errors.Is(err, ErrClosed) || lock.isLostAfterClose.Load() || lock.mustExpire() {
			s.latest.isLost = true
		}
		s.latest.deadline = lock.claim.session.limit(lock.life.limit(s.latest.deadline))
	}
	return s.latest
}
