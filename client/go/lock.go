// The handle of a granted lock.

package lockstep

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
)

// A Lock is one grant of a lock. Any goroutine can use or release it. Once it is lost or
// released, it never becomes valid again.
type Lock struct {
	client *Client
	name   string
	fence  uint64
	slot   int
	life   *lifetime
	// session is nil for a lease.
	session *lifetime

	revokeRequested context.Context
	requestRevoke   context.CancelFunc

	sendRelease func() error
	releaseOnce sync.Once
	// released is closed once releaseErr is set.
	released   chan struct{}
	releaseErr error
}

// newLock returns the handle for a grant. expired describes the end of the grant's own validity, if it has one.
func newLock(client *Client, name string, g *grant, session *lifetime, expired error) *Lock {
	l := &Lock{client: client, name: name, fence: g.Fence, slot: g.Slot, session: session, released: make(chan struct{})}
	l.life = newLifetime(context.Background(), l.lost(expired))
	l.revokeRequested, l.requestRevoke = context.WithCancel(context.Background())
	l.update(g)
	return l
}

func (l *Lock) update(g *grant) {
	l.life.extend(g.sentAt, g.validity)
	if g.ReleaseRequested {
		l.requestRevoke()
	}
}

func (l *Lock) lost(reason error) error {
	return fmt.Errorf("lockstep: %s: %w: %w", l.name, ErrLost, reason)
}

func (l *Lock) lose(reason error) {
	l.life.end(l.lost(reason))
}

// Name returns the name of the lock.
func (l *Lock) Name() string { return l.name }

// Slot returns the number of a semaphore's permit, from 0. It is 0 for other locks.
func (l *Lock) Slot() int { return l.slot }

// Fence returns the number to send with a write, or the error of [Lock.Err]. Call it before each write: it checks the
// clock, so a process that was paused past its deadline gets no fence.
func (l *Lock) Fence() (uint64, error) {
	if err := l.Err(); err != nil {
		return 0, err
	}
	return l.fence, nil
}

// Err returns nil while the lock is held, and then an error that matches [ErrLost] or [ErrReleased].
func (l *Lock) Err() error {
	if l.session != nil {
		if err := l.session.err(); err != nil {
			l.lose(err)
		}
	}
	return l.life.err()
}

// Context returns a context that ends when the lock is lost or released, with [Lock.Err] as its cause.
func (l *Lock) Context() context.Context { return l.life.ctx }

// RevokeRequested returns a channel that is closed when the holder is asked to release, by "lockstep revoke" or because
// its namespace is being moved. The lock stays held. A lease learns of the request when it is renewed.
func (l *Lock) RevokeRequested() <-chan struct{} { return l.revokeRequested.Done() }

// Release gives up the lock, and waits for the cluster to confirm. If ctx ends first, it returns the context's error,
// and the release continues in the background. It returns [ErrLost] if the lock is known to have been lost before.
// Calling it again waits for the same release.
func (l *Lock) Release(ctx context.Context) error {
	l.releaseOnce.Do(func() {
		l.Err() // A deadline that has passed takes precedence over the release.
		l.life.end(fmt.Errorf("lockstep: %s: %w", l.name, ErrReleased))
		if l.releaseErr = l.client.enter(); l.releaseErr != nil {
			close(l.released)
			return
		}
		go func() {
			defer l.client.tasks.Done()
			l.releaseErr = l.sendRelease()
			close(l.released)
		}()
	})
	var lost, err error
	if errors.Is(l.Err(), ErrLost) {
		lost = l.Err()
	}
	select {
	case <-l.released:
		err = l.releaseErr
	case <-ctx.Done():
		err = interrupted(ctx, nil)
	}
	return cmp.Or(lost, annotate("release", l.name, err))
}

// releaseBriefly releases the lock without delaying its caller through an outage.
func (l *Lock) releaseBriefly() {
	ctx, cancel := context.WithTimeout(context.Background(), releaseTimeout)
	defer cancel()
	_ = l.Release(ctx)
}
