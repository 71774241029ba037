// Several locks that are acquired and released together.

package lockstep

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"
)

// A LockSet is a group of held locks. If one is lost, so is the set, but the others stay held until its release.
// They then keep their [LockDelay].
type LockSet struct {
	locks     []*Lock
	lockDelay time.Duration
	ctx       context.Context
	end       context.CancelCauseFunc
}

// DoAll is [Client.Do] for the locks of [Client.AcquireAll].
func (c *Client) DoAll(ctx context.Context, names []string, work func(context.Context, *LockSet) error, options ...Option) error {
	set, err := c.AcquireAll(ctx, names, options...)
	if err != nil {
		return err
	}
	return run(ctx, set, work, set.locks...)
}

// AcquireAll acquires all of the named locks, or none. It takes them one at a time in byte order, as the clients for
// other languages do, so such calls cannot deadlock. It ignores duplicates, and the namespaces may differ.
//
// The options apply to each lock, and [Wait] limits the total. It fails like [Client.Acquire], and with [ErrInvalid] if
// there are no names, or several with [MinHold].
func (c *Client) AcquireAll(ctx context.Context, names []string, options ...Option) (*LockSet, error) {
	names = slices.Compact(slices.Sorted(slices.Values(names)))
	settings := newSettings(options)
	if len(names) == 0 {
		return nil, fmt.Errorf("lockstep: acquire: %w: give at least one lock name", ErrInvalid)
	}
	if len(names) > 1 && settings.minHold != 0 {
		return nil, fmt.Errorf("lockstep: acquire: %w: MinHold needs a single lock, because it cannot be undone", ErrInvalid)
	}
	for _, name := range names {
		if _, err := namespaceOf(name); err != nil {
			return nil, annotate("acquire", name, err)
		}
	}

	set := newLockSet()
	for len(set.locks) < len(names) {
		lock, err := c.acquire(ctx, names[len(set.locks)], settings, c.acquireInSession)
		if err != nil {
			c.abandon(ctx, set, settings)
			return nil, err
		}
		set.add(lock)
		// Taking a lost lock again while holding later ones could deadlock.
		if set.Err() != nil {
			c.abandon(ctx, set, settings)
			set = newLockSet()
		}
	}
	set.lockDelay = settings.lockDelay
	for _, lock := range set.locks {
		lock.set.Store(set)
	}
	return set.handOut(), nil
}

// handOut returns a copy for the application, with handles that the client has no reference to.
func (s *LockSet) handOut() *LockSet {
	handle := *s
	handle.locks = nil
	for _, lock := range s.locks {
		handle.locks = append(handle.locks, lock.handOut())
	}
	return &handle
}

func newLockSet() *LockSet {
	s := &LockSet{}
	s.ctx, s.end = context.WithCancelCause(context.Background())
	return s
}

func (s *LockSet) add(lock *Lock) {
	s.locks = append(s.locks, lock)
	context.AfterFunc(lock.Context(), func() { s.end(lock.Err()) })
}

// abandon releases an incomplete set, without prolonging the acquire beyond its deadline.
func (c *Client) abandon(ctx context.Context, s *LockSet, settings settings) {
	ctx, cancel := c.limitAcquire(ctx, settings)
	defer cancel()
	_ = releaseBriefly(ctx, s)
}

// isLost reports whether any lock is lost. A timely close of the client counts as a release.
func (s *LockSet) isLost() bool {
	return slices.ContainsFunc(s.locks, func(lock *Lock) bool {
		loss := lock.loss()
		return loss != nil && !errors.Is(loss, ErrClosed) || lock.isLostAfterClose.Load() || lock.mustExpire()
	})
}

// Locks returns the single locks, ordered by name.
func (s *LockSet) Locks() []*Lock { return slices.Clone(s.locks) }

// FenceOf returns the fence of one lock. It fails if [Lock.Fence] would for any lock of the set, and with [ErrInvalid]
// for a name that is not in the set.
func (s *LockSet) FenceOf(name string) (uint64, error) {
	index := slices.IndexFunc(s.locks, func(lock *Lock) bool { return lock.name == name })
	if index < 0 {
		return 0, fmt.Errorf("lockstep: %w: %q is not in this set of locks", ErrInvalid, name)
	}
	if err := s.Err(); err != nil {
		return 0, err
	}
	for _, lock := range s.locks {
		if err := lock.check(); err != nil {
			return 0, err
		}
	}
	return s.locks[index].fence, nil
}

// Err returns the [Lock.Err] of the first lock that has ended, or nil.
func (s *LockSet) Err() error {
	for _, lock := range s.locks {
		if err := lock.Err(); err != nil {
			s.end(err)
		}
	}
	return context.Cause(s.ctx)
}

// Context returns a context that ends when any lock is lost or released, with [LockSet.Err] as its cause.
func (s *LockSet) Context() context.Context { return s.ctx }

// Release calls [Lock.Release] for all locks at once, and joins the errors.
func (s *LockSet) Release(ctx context.Context) error {
	s.Err() // A loss takes precedence over the release.
	for _, lock := range s.locks {
		lock.startRelease()
	}
	var failures []error
	for _, lock := range s.locks {
		failures = append(failures, lock.Release(ctx))
	}
	return errors.Join(failures...)
}
