// Waiting for a lock or lease, through outages and across sessions.

package lockstep

import (
	"context"
	"errors"
	"fmt"
	"time"

	"lockstep/internal/clock"
)

const (
	// refusalDelayMax is how long a refusal for a quota can take to arrive.
	refusalDelayMax = 2 * time.Second
	// holdersTimeout limits the read that names the holders of a busy lock.
	holdersTimeout = time.Second
	// releaseTimeout limits how long Do waits for its release, which then continues in the background.
	releaseTimeout = 2 * time.Second
)

var errAcquireAgain = errors.New("the wait was interrupted by an outage, a revoke or a change of the cluster")

type grant struct {
	validity
	Token            uint64 `json:"token,string"`
	Fence            uint64 `json:"fence,string"`
	Slot             int    `json:"slot"`
	ReleaseRequested bool   `json:"release_requested"`
	sentAt           clock.Instant
}

// A claimReply is the reply to an acquire or a release. One type for both lets a batch be decoded in one pass.
type claimReply struct {
	Outcome     string `json:"outcome"`
	Grant       *grant `json:"grant"`
	GraceLeftMs int64  `json:"grace_left_ms"`
	// Released is nil for an acquire.
	Released *bool `json:"released"`
}

// Do acquires a lock, calls work, and releases the lock, even if work panics.
//
// The work's context ends with ctx, or when the lock is lost. Its [context.Cause] then matches [ErrLost], and so does
// the result of Do, even if the work succeeded or only the release reveals the loss. Otherwise Do returns the error of
// [Client.Acquire] or of the work.
//
// The lock stays held until the work returns, so it can clean up after ctx has ended. [Client.Close] stops the work like
// a loss, with an error that also matches [ErrClosed]. The client never frees the lock under the work, even after a close
// or a loss. Do waits up to 2 s for the release, which then continues in the background.
func (c *Client) Do(ctx context.Context, name string, work func(context.Context, *Lock) error, options ...Option) error {
	// The lock is always released, so it needs no handle with a finalizer.
	lock, err := c.acquire(ctx, name, newSettings(options), c.acquireInSession)
	if err != nil {
		return err
	}
	return run(ctx, lock, keeping(work, lock), lock)
}

// A guard is a Lock or a LockSet.
type guard interface {
	// bind is [join] with the guard's context.
	bind(context.Context) (context.Context, context.CancelFunc)
	Release(context.Context) error
}

// run calls work as a block, and then releases held, which consists of locks.
func run[G guard](ctx context.Context, held G, work func(context.Context, G) error, locks ...*Lock) (err error) {
	client := locks[0].client
	if !client.beginBlock(locks...) {
		return annotate("acquire", locks[0].name, ErrClosed) // The close releases the locks.
	}
	release := func() {
		if lost := releaseBriefly(context.Background(), held); errors.Is(lost, ErrLost) && !errors.Is(err, lost) {
			err = errors.Join(lost, err)
		}
	}
	defer client.endBlock(release, locks...)
	ctx, cancel := held.bind(ctx)
	defer cancel()
	return work(ctx, held)
}

// releaseBriefly releases locks without delaying its caller through an outage.
func releaseBriefly(ctx context.Context, held guard) error {
	ctx, cancel := context.WithTimeout(ctx, releaseTimeout)
	defer cancel()
	return held.Release(ctx)
}

// Acquire waits for a lock, which the client renews until [Lock.Release]. The context limits only the wait. Locks are
// granted in queue order and are not reentrant: two acquires of one client contend like any others. The client logs a
// warning if one of its own holds blocks a wait for 10 s, and if a lock is garbage collected while it is held.
//
// It fails with [ErrBusy], [ErrUnavailable], [ErrInvalid], [ErrDenied], [ErrLimit], [ErrClosed] or the context's
// error. The client then withdraws the request in the background, so a failure leaves no lock behind.
func (c *Client) Acquire(ctx context.Context, name string, options ...Option) (*Lock, error) {
	lock, err := c.acquire(ctx, name, newSettings(options), c.acquireInSession)
	if err != nil {
		return nil, err
	}
	return lock.handOut(), nil
}

// An acquireFunc makes one acquire, with a new request id or lease key. It leaves nothing behind if it fails.
type acquireFunc func(ctx context.Context, namespace string, r *request) (*Lock, error)

func (c *Client) acquireInSession(ctx context.Context, namespace string, r *request) (*Lock, error) {
	session, err := c.reserve(ctx, namespace)
	if err != nil {
		return nil, err
	}
	return session.acquire(ctx, r)
}

// acquire waits for a lock or lease, and reports the outcome.
func (c *Client) acquire(ctx context.Context, name string, settings settings, once acquireFunc) (*Lock, error) {
	startedAt := time.Now()
	lock, err := c.wait(ctx, name, settings, once)
	if errors.Is(err, context.DeadlineExceeded) && c.holds.oldest(name, nil) != nil {
		err = fmt.Errorf("%w; %s", err, ownHoldHint)
	}
	err = annotate("acquire", name, err)
	c.reportAcquire(name, startedAt, lock, err)
	return lock, err
}

// wait calls once until the lock is granted or the wait is over.
func (c *Client) wait(ctx context.Context, name string, settings settings, once acquireFunc) (*Lock, error) {
	namespace, err := namespaceOf(name)
	if err != nil {
		return nil, err
	}
	if err := settings.validate(); err != nil {
		return nil, err
	}
	if err := c.enter(); err != nil {
		return nil, err
	}
	defer c.tasks.Done()
	ctx, cancel := join(ctx, c.open)
	defer cancel()
	ctx, cancel = c.limitAcquire(ctx, settings)
	defer cancel()
	if settings.waitUntil.remaining() > ownWaitMax {
		warning := time.AfterFunc(ownWaitMax, func() { c.warnOfOwnHold(ctx, name) })
		defer warning.Stop()
	}

	// refusal explains a timeout that falls between two requests, or before the reply to the next.
	var refusal error
	for attempt := 1; ctx.Err() == nil; attempt++ {
		startedAt := time.Now()
		r := settings.request(name)
		lock, err := once(ctx, namespace, r)
		switch {
		case err == ErrBusy:
			if settings.waitUntil.remaining() == 0 {
				return nil, c.busy(ctx, name, r.graceLeft)
			}
		case c.open.Err() != nil && err != nil:
			return nil, ErrClosed
		case isOverQuota(err) && settings.waitUntil.remaining() > 0:
			refusal = err
			c.transport.onRetry(ctx, r, err)
			sleep(ctx, max(backoff(attempt, time.Second), millis(err.(*ServerError).RetryAfterMS)))
		case ctx.Err() != nil && err != nil && refusal != nil && time.Since(startedAt) < refusalDelayMax:
			// A refusal is prompt, so an older request was queued or has failed for another reason.
			return nil, interrupted(ctx, refusal)
		case ctx.Err() == nil && (errors.Is(err, errAcquireAgain) || errors.Is(err, ErrLost)):
			refusal = r.refusal
			c.transport.onRetry(ctx, r, err)
			sleep(ctx, backoff(attempt, time.Second))
		case !errors.Is(err, errAcquireAgain):
			return lock, err
		}
	}
	return nil, interrupted(ctx, refusal)
}

// poll repeats an acquire while it is queued.
func poll(ctx context.Context, call func(context.Context, *request, any) error, r *request) (*grant, error) {
	for {
		r.reply = claimReply{}
		err := call(ctx, r, &r.reply)
		reply := r.reply
		if err == nil && r.place != nil {
			r.place.onAnswered()
		}
		switch {
		case err != nil:
			return nil, err
		case reply.Outcome == "OUTCOME_GRANTED" && reply.Grant != nil:
			reply.Grant.sentAt = r.sentAt
			return reply.Grant, nil
		case reply.Outcome == "OUTCOME_QUEUED":
			if !r.isBatched {
				// A proxy that is shutting down answers at once.
				sleep(ctx, backoffMin-time.Since(r.sentAt.Monotonic))
			}
		case reply.Outcome == "OUTCOME_TIMED_OUT":
			r.graceLeft = millis(reply.GraceLeftMs)
			return nil, ErrBusy
		case reply.Outcome == "OUTCOME_CANCELLED":
			// A new policy ended the wait. The next acquire gets the reason.
			return nil, errAcquireAgain
		default:
			return nil, fmt.Errorf("%w: %w", ErrUnavailable, errNotProxy)
		}
	}
}

// busy returns an error with the lock's holders, if they can be read in time.
func (c *Client) busy(ctx context.Context, name string, graceLeft time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, holdersTimeout)
	defer cancel()
	info, _ := c.Get(ctx, name)
	err := &BusyError{Holders: info.Holders, GraceLeft: graceLeft}
	if c.holds.oldest(name, info.Holders) != nil {
		return fmt.Errorf("%w; %s", err, ownHoldHint)
	}
	return err
}
