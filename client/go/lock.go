// The handle of a granted lock.

package lockstep

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strconv"
	"sync"
	"sync/atomic"
	"time"
)

var errUnconfirmed = fmt.Errorf("%w: the machine was suspended or its clock jumped, and the lock is not confirmed yet; "+
	"try again shortly", ErrUnavailable)

// A Lock is one grant of a lock. Any goroutine can use or release it. Once it is lost or
// released, it never becomes valid again.
type Lock struct {
	*lockState
}

// A lockState is shared by the client's own handle and the application's.
type lockState struct {
	client       *Client
	name         string
	token, fence uint64
	slot         int
	grantedAt    time.Time
	life         *lifetime
	hasLockDelay bool
	// claim is nil for a lease.
	claim *claim
	// set is nil unless the application has received the lock in a set.
	set atomic.Pointer[setState]

	releaseRequested context.Context
	requestRelease   context.CancelFunc

	// isReportTaken is set by the one goroutine that then calls reportEnd.
	isReportTaken atomic.Bool
	// sendRelease returns errHoldEnded if it reveals a loss.
	sendRelease func() error
	releaseOnce sync.Once
	// released is closed once releaseErr is set.
	released   chan struct{}
	releaseErr error
	// isLostAtRelease means that only the release has revealed a loss.
	isLostAtRelease atomic.Bool
	// isLostAfterClose means that the lock was lost while a closed client kept it for its block.
	isLostAfterClose atomic.Bool
	// hasLoggedWait means that a warning has said that this hold blocks its own client.
	hasLoggedWait atomic.Bool
}

// newLock returns the handle for a grant. expired describes the end of the grant's own validity, if it has one.
func newLock(client *Client, name string, g *grant, claim *claim, expired error) *Lock {
	state := &lockState{
		client:    client,
		name:      name,
		token:     g.Token,
		fence:     g.Fence,
		slot:      g.Slot,
		grantedAt: time.Now(),
		claim:     claim,
		released:  make(chan struct{}),
	}
	l := &Lock{state}
	l.life = newLifetime(context.Background(), l.lost(expired))
	l.releaseRequested, l.requestRelease = context.WithCancel(context.Background())
	l.update(g)
	return l
}

func (l *Lock) update(g *grant) {
	l.life.extend(g.sentAt, g.validity)
	if g.ReleaseRequested {
		l.requestRelease()
	}
}

func (l *Lock) lost(reason error) error {
	return &endError{name: l.name, causes: []error{ErrLost, reason}}
}

// An endError says why a lock has ended. Every grant creates two, so it is formatted only on demand.
type endError struct {
	name   string
	causes []error
}

func (e *endError) Error() string {
	message := "lockstep: " + strconv.Quote(e.name)
	for _, cause := range e.causes {
		message += ": " + cause.Error()
	}
	return message
}

func (e *endError) Unwrap() []error { return e.causes }

func (l *Lock) lose(reason error) {
	l.life.end(l.lost(reason))
	if reason != ErrClosed && errors.Is(l.life.err(), ErrClosed) && !l.isLostAfterClose.Swap(true) {
		l.client.setbacks.Add(1)
	}
}

// loss returns the error of Err if it is a loss.
func (l *Lock) loss() error {
	if err := l.Err(); errors.Is(err, ErrLost) {
		return err
	}
	return nil
}

// mustExpire reports whether the lock must be left for the cluster to end. The cluster may still have a lock that is past
// its local deadline, and a release or a close of its session would then cancel the lock-delay.
func (l *Lock) mustExpire() bool {
	if !l.hasLockDelay || l.loss() == nil {
		return false
	}
	return l.life.isPastDeadline() || l.claim != nil && l.claim.session.isPastDeadline()
}

// owesSetDelay reports whether the lock must keep its lock-delay because its set is lost.
func (l *Lock) owesSetDelay() bool {
	set := l.set.Load()
	return l.hasLockDelay && set != nil && set.current().isLost
}

// Name returns the name of the lock.
func (l *Lock) Name() string { return l.name }

// Slot returns the number of a semaphore's permit, from 0. It is 0 for other locks.
func (l *Lock) Slot() int { return l.slot }

// Session returns the public id of the lock's session, for [Client.Check]. It is empty for a lease.
func (l *Lock) Session() string {
	if l.claim == nil {
		return ""
	}
	return l.claim.session.id
}

// Fence returns the number to send with a write, or the error of [Lock.Err]. Call it before each write: it checks the
// clock, so a process that was paused past its deadline gets no fence.
//
// After a suspend of the machine or a jump of its clock, it fails with [ErrUnavailable] until the cluster has
// confirmed the lock. The client asks at once.
func (l *Lock) Fence() (uint64, error) {
	if err := l.check(); err != nil {
		return 0, err
	}
	return l.fence, nil
}

// Token returns the number that identifies this grant, for [Client.Check]. It equals the fence unless the lock is
// shared, and fails like [Lock.Fence].
func (l *Lock) Token() (uint64, error) {
	if err := l.check(); err != nil {
		return 0, err
	}
	return l.token, nil
}

func (l *Lock) check() error {
	if err := l.Err(); err != nil {
		return err
	}
	isSessionConfirmed := l.claim == nil || l.claim.session.isConfirmed()
	if !l.life.isConfirmed() || !isSessionConfirmed {
		return cmp.Or(l.Err(), fmt.Errorf("lockstep: %q: %w", l.name, errUnconfirmed))
	}
	return nil
}

// Err returns an error that matches [ErrLost] or [ErrReleased] once the lock has ended, and nil until then. Before a
// write, call [Lock.Fence] instead, which also allows for a suspend.
func (l *Lock) Err() error {
	if l.claim != nil {
		if err := l.claim.session.lockErr(); err != nil {
			l.lose(err)
		}
	}
	return l.life.err()
}

// Context returns a context that ends when the lock is lost or released, with [Lock.Err] as its cause.
func (l *Lock) Context() context.Context { return l.life.ctx }

func (l *Lock) bind(ctx context.Context) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancelCause(ctx)
	l.life.follow(cancel)
	return ctx, func() { cancel(nil) }
}

// ReleaseRequested returns a channel that is closed when the holder is asked to release, by "lockstep revoke" or because
// its namespace is being moved. The lock stays held. A lease learns of the request when it is renewed.
func (l *Lock) ReleaseRequested() <-chan struct{} { return l.releaseRequested.Done() }

// SetValue replaces the lock's [Value] with up to 1,024 bytes. Of concurrent calls, the last to start wins.
//
// It fails with the error of [Lock.Err], or with [ErrInvalid] for a longer value or a lease. After [ErrUnavailable]
// (see [Config.CallTimeout]) or the context's error, the update may still take effect.
func (l *Lock) SetValue(ctx context.Context, value string) error {
	const operation = "set the value of"
	if l.claim == nil {
		return annotate(operation, l.name, fmt.Errorf("%w: a lease's value cannot change", ErrInvalid))
	}
	if err := cmp.Or(l.Err(), annotate(operation, l.name, invalid(checkValue(value)))); err != nil {
		return err
	}
	ctx, cancel := l.client.limitCall(ctx, l.Context())
	defer cancel()
	err := l.claim.setValue(ctx, value)
	return cmp.Or(l.Err(), annotate(operation, l.name, err))
}

// Release gives up the lock, and waits for the cluster to confirm. If ctx ends first, it returns the context's error,
// and the release continues in the background. It returns [ErrLost] if the lock is known to have been lost before,
// which may only show now. Calling it again waits for the same release.
//
// A lock with a [LockDelay], or a resumed lease, is left to expire if it is past its deadline.
func (l *Lock) Release(ctx context.Context) error {
	l.startRelease()
	select {
	case <-l.released:
	case <-ctx.Done():
	}
	// If both have happened, the result takes precedence.
	select {
	case <-l.released:
		return cmp.Or(l.loss(), l.releaseErr)
	default:
		return cmp.Or(l.loss(), annotate("release", l.name, interrupted(ctx, nil)))
	}
}

func (l *Lock) startRelease() {
	mustReport := false
	l.releaseOnce.Do(func() {
		mustReport = !l.isReportTaken.Swap(true)
		l.markReleased()
		if l.claim == nil || !l.claim.releaseKept(l.finishRelease) {
			l.giveUp(l.finishRelease)
		}
	})
	if mustReport {
		l.reportEnd()
	}
}

// giveUp frees the lock in the cluster, as far as its lock-delay allows, and calls finish with the result. It does not block.
func (l *Lock) giveUp(finish func(error)) {
	if l.mustExpire() {
		// A claim stays registered until a keep-alive reveals its end.
		finish(nil)
		return
	}
	if l.owesSetDelay() {
		go l.releaseAfter(l.set.Load().lockDelay)
		finish(nil)
		return
	}
	// Close waits for the release of a lease. For another lock it waits for the session, whose close frees the lock too.
	isLease := l.claim == nil
	if isLease {
		if err := l.client.enter(); err != nil {
			finish(err)
			return
		}
	}
	go func() {
		if isLease {
			defer l.client.tasks.Done()
		}
		growStack(0)
		finish(l.sendRelease())
	}()
}

// releaseAfter leaves the claim registered during the delay, so that its session is not closed either.
func (l *Lock) releaseAfter(delay time.Duration) {
	if sleep(l.claim.session.ctx, delay) {
		_ = l.sendRelease()
	}
}

// markReleased ends the lock locally.
func (l *Lock) markReleased() {
	l.Err() // A deadline that has passed takes precedence over the release.
	l.life.end(&endError{name: l.name, causes: []error{ErrReleased}})
}

func (l *Lock) finishRelease(err error) {
	l.releaseErr = annotate("release", l.name, err)
	if err == errHoldEnded && l.loss() == nil {
		l.releaseErr = l.lost(err)
		l.isLostAtRelease.Store(true)
		l.reportLoss(l.releaseErr)
	}
	close(l.released)
}

// reportAcquire reports the outcome of an acquire. It must be called before a lock is handed to the application.
func (c *Client) reportAcquire(name string, startedAt time.Time, lock *Lock, err error) {
	c.reporter.onAcquire(name, time.Since(startedAt), err)
	if err != nil {
		return
	}
	// A partition worker routinely waits for a semaphore of which it holds permits.
	if lock.claim == nil || !lock.claim.session.isPrivate {
		c.holds.add(lock)
	}
	report := func(error) {
		if !lock.isReportTaken.Swap(true) {
			go lock.reportEnd()
		}
	}
	lock.life.follow(report)
	if lock.claim == nil {
		// A lease outlives its client, but its reports do not.
		stop := context.AfterFunc(c.open, func() { report(nil) })
		lock.life.follow(func(error) { stop() })
	}
}

func (l *Lock) reportEnd() {
	l.client.holds.remove(l)
	l.client.reporter.onRelease(l.name, time.Since(l.grantedAt))
	if err := l.loss(); err != nil && !errors.Is(err, ErrClosed) {
		l.reportLoss(err)
	}
}

func (l *Lock) reportLoss(err error) {
	l.client.reporter.onLoss(l.name, err)
	// A lease may have been left to expire, or passed to another process.
	if l.claim == nil {
		return
	}
	// A worker logs the end of its session once, not for each partition.
	if session := l.claim.session; !session.isPrivate || session.err() == nil {
		l.client.logger.Warn("lockstep: lock lost", "name", l.name, "fence", l.fence, "error", err)
	}
}

// growStack enlarges a new goroutine's stack in one step, while it is almost empty. An HTTP request would otherwise make
// the runtime copy it several times. The parameter and the result keep the compiler from removing the array.
//
//go:noinline
func growStack(index int) byte {
	var frame [6 << 10]byte
	frame[index] = 1
	return frame[index+1]
}
