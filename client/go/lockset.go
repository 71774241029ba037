// Several locks that are acquired and released together.

package lockstep

import (
	"context"
	"errors"
	"fmt"
	"slices"
)

// A LockSet is a group of held locks. If one is lost, so is the set, but the others stay held until its release.
// They then keep their [LockDelay].
type LockSet struct {
	// locks has the application's handles.
	locks []*Lock
	state *setState
}

// DoAll is [Client.Do] for the locks of [Client.AcquireAll].
func (c *Client) DoAll(ctx context.Context, names []string, work func(context.Context, *LockSet) error, options ...Option) error {
	set, err := c.acquireAll(ctx, names, newSettings(options))
	if err != nil {
		return err
	}
	return run(ctx, &LockSet{locks: set.locks, state: set}, keeping(work, set.locks...), set.locks...)
}

// AcquireAll acquires all of the named locks, or none. It takes them one at a time in byte order, as the clients for
// other languages do, so such calls cannot deadlock. It ignores duplicates, and the namespaces may differ.
//
// The options apply to each lock, and [Wait] limits the total. It fails like [Client.Acquire], and with [ErrInvalid] if
// there are no names, or several with [MinHold].
func (c *Client) AcquireAll(ctx context.Context, names []string, options ...Option) (*LockSet, error) {
	set, err := c.acquireAll(ctx, names, newSettings(options))
	if err != nil {
		return nil, err
	}
	handle := &LockSet{state: set}
	for _, lock := range set.locks {
		handle.locks = append(handle.locks, lock.handOut())
	}
	return handle, nil
}

func (c *Client) acquireAll(ctx context.Context, names []string, settings settings) (*setState, error) {
	names = slices.Compact(slices.Sorted(slices.Values(names)))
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

	set := newSetState(c)
	for len(set.locks) < len(names) {
		lock, err := c.acquire(ctx, names[len(set.locks)], settings, c.acquireInSession)
		if err != nil {
			err = c.explainTimeout(err, settings, len(set.locks), names)
			c.abandon(ctx, set, settings)
			return nil, err
		}
		set.add(lock)
		// Taking a lost lock again while holding later ones could deadlock.
		if set.ctx.Err() != nil || len(set.locks) == len(names) && set.err() != nil {
			c.abandon(ctx, set, settings)
			set = newSetState(c)
		}
	}
	set.lockDelay = settings.lockDelay
	for _, lock := range set.locks {
		lock.set.Store(set)
	}
	return set, nil
}

// explainTimeout adds a set's progress to the error of its next lock, if the time has run out.
func (c *Client) explainTimeout(err error, settings settings, acquired int, names []string) error {
	isTry := settings.wait != nil && *settings.wait <= 0
	isTimeout := errors.Is(err, ErrUnavailable) || errors.Is(err, context.DeadlineExceeded) || errors.Is(err, ErrBusy) && !isTry
	if !isTimeout || len(names) == 1 {
		return err
	}
	// The error of a failed attempt, or of a quota, has more than this one cause.
	if errors.Unwrap(err) == ErrUnavailable && c.transport.replies.isAnswering() {
		err = annotate("acquire", names[acquired], slowSetError{})
	}
	return fmt.Errorf("%w; acquired %d of %d locks in that time", err, acquired, len(names))
}

// A slowSetError means that a set had too many locks for its timeout. It matches [ErrUnavailable].
type slowSetError struct{}

func (slowSetError) Error() string { return "timed out" }

func (slowSetError) Unwrap() error { return ErrUnavailable }

// abandon releases an incomplete set, without prolonging the acquire beyond its deadline.
func (c *Client) abandon(ctx context.Context, s *setState, settings settings) {
	ctx, cancel := c.limitAcquire(ctx, settings)
	defer cancel()
	_ = releaseBriefly(ctx, &LockSet{locks: s.locks, state: s})
}

// Locks returns the single locks, ordered by name.
func (s *LockSet) Locks() []*Lock { return slices.Clone(s.locks) }

// FenceOf returns the fence of one lock. It fails if [Lock.Fence] would for any lock of the set, and with [ErrInvalid]
// for a name that is not in the set.
func (s *LockSet) FenceOf(name string) (uint64, error) {
	fence, isInSet := s.state.fences[name]
	if !isInSet {
		return 0, fmt.Errorf("lockstep: %w: %q is not in this set of locks", ErrInvalid, name)
	}
	if err := s.state.check(); err != nil {
		return 0, err
	}
	return fence, nil
}

// Err returns the [Lock.Err] of the first lock that has ended, or nil.
func (s *LockSet) Err() error { return s.state.err() }

// Context returns a context that ends when any lock is lost or released, with [LockSet.Err] as its cause.
func (s *LockSet) Context() context.Context { return s.state.ctx }

func (s *LockSet) bind(ctx context.Context) (context.Context, context.CancelFunc) {
	return join(ctx, s.state.ctx)
}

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
