// Waiting for a lock or lease, through outages and across sessions.

package lockstep

import (
	"context"
	"errors"
	"fmt"
	"time"
)

const (
	// tryTimeout and waitMargin bound Try and Wait while the cluster does not answer.
	tryTimeout = 5 * time.Second
	waitMargin = 2 * time.Second
	// holdersTimeout limits the read that names the holders of a busy lock.
	holdersTimeout = time.Second
	// releaseTimeout limits how long Do waits for its release, which then continues in the background.
	releaseTimeout = time.Second
)

var (
	errAcquireAgain = errors.New("the wait was interrupted by an outage, a revoke or a change of the cluster")
	errNotProxy     = fmt.Errorf("%w: the reply is not from a Lockstep proxy; check the address", ErrInvalid)
)

type grant struct {
	validity
	Token            uint64 `json:"token,string"`
	Fence            uint64 `json:"fence,string"`
	Slot             int    `json:"slot"`
	ReleaseRequested bool   `json:"release_requested"`
	sentAt           time.Time
}

// Do acquires a lock, calls work, and releases the lock, even if work panics.
//
// The work's context ends with ctx, or when the lock is lost. Its [context.Cause] then matches [ErrLost], and so does
// the result of Do, even if the work succeeded. Otherwise Do returns the error of [Client.Acquire] or of the work.
// The lock stays held until the work returns, so it can clean up after ctx has ended.
func (c *Client) Do(ctx context.Context, name string, work func(context.Context, *Lock) error, options ...Option) error {
	lock, err := c.Acquire(ctx, name, options...)
	if err != nil {
		return err
	}
	defer lock.releaseBriefly()
	ctx, cancel := join(ctx, lock.Context())
	defer cancel()

	err = work(ctx, lock)
	if lost := lock.Err(); errors.Is(lost, ErrLost) && !errors.Is(err, lost) {
		return errors.Join(lost, err)
	}
	return err
}

// Acquire waits for a lock, which the client renews until [Lock.Release]. The context limits only the wait. Locks are
// granted in queue order and are not reentrant: two acquires of one client contend like any others.
//
// It fails with [ErrBusy], [ErrUnavailable], [ErrInvalid], [ErrDenied], [ErrLimit], [ErrClosed] or the context's
// error. The client then withdraws the request in the background, so a failure leaves no lock behind.
func (c *Client) Acquire(ctx context.Context, name string, options ...Option) (*Lock, error) {
	lock, err := c.acquire(ctx, name, options, func(ctx context.Context, namespace string, body fields) (*Lock, error) {
		session, err := c.session(ctx, namespace)
		if err != nil {
			return nil, err
		}
		return session.acquire(ctx, name, body)
	})
	return lock, annotate("acquire", name, err)
}

// An acquireFunc makes one acquire, with a new request id or lease key. It leaves nothing behind if it fails.
type acquireFunc func(ctx context.Context, namespace string, body fields) (*Lock, error)

// acquire calls once until the lock is granted or the wait is over.
func (c *Client) acquire(ctx context.Context, name string, options []Option, once acquireFunc) (*Lock, error) {
	namespace, err := namespaceOf(name)
	if err != nil {
		return nil, err
	}
	settings, err := newSettings(options)
	if err != nil {
		return nil, err
	}
	if err := c.enter(); err != nil {
		return nil, err
	}
	defer c.tasks.Done()
	ctx, cancel := join(ctx, c.open)
	defer cancel()

	var wait waitUntil
	if settings.wait != nil {
		now := time.Now()
		wait = waitUntil(now.Add(max(*settings.wait, 0)))
		deadline := time.Time(wait).Add(waitMargin)
		if *settings.wait <= 0 {
			deadline = now.Add(tryTimeout)
		}
		ctx, cancel = context.WithDeadlineCause(ctx, deadline, ErrUnavailable)
		defer cancel()
	}

	for attempt := uint(1); ctx.Err() == nil; attempt++ {
		lock, err := once(ctx, namespace, settings.body(name, wait))
		switch {
		case errors.Is(err, ErrBusy):
			if wait.remaining() == 0 {
				return nil, c.busy(ctx, name)
			}
		case c.open.Err() != nil && err != nil:
			return nil, ErrClosed
		case ctx.Err() == nil && (errors.Is(err, errAcquireAgain) || errors.Is(err, ErrLost)):
			c.transport.logRetry(ctx, request{method: "acquire", name: name}, err)
			sleep(ctx, min(backoffMin<<min(attempt, 8), time.Second))
		case !errors.Is(err, errAcquireAgain):
			return lock, err
		}
	}
	return nil, interrupted(ctx, nil)
}

// poll repeats an acquire while it is queued.
func poll(ctx context.Context, call func(context.Context, request, any) (time.Time, error), r request) (*grant, error) {
	for {
		var reply struct {
			Outcome string `json:"outcome"`
			Grant   *grant `json:"grant"`
		}
		sentAt, err := call(ctx, r, &reply)
		switch {
		case err != nil:
			return nil, err
		case reply.Outcome == "OUTCOME_GRANTED" && reply.Grant != nil:
			reply.Grant.sentAt = sentAt
			return reply.Grant, nil
		case reply.Outcome == "OUTCOME_QUEUED":
			// A proxy that is shutting down answers at once.
			sleep(ctx, backoffMin-time.Since(sentAt))
		case reply.Outcome == "OUTCOME_TIMED_OUT":
			return nil, ErrBusy
		case reply.Outcome == "OUTCOME_CANCELLED":
			// A new policy ended the wait. The next acquire gets the reason.
			return nil, errAcquireAgain
		default:
			return nil, errNotProxy
		}
	}
}

// busy returns an error with the lock's holders, if they can be read in time.
func (c *Client) busy(ctx context.Context, name string) error {
	ctx, cancel := context.WithTimeout(ctx, holdersTimeout)
	defer cancel()
	var reply struct {
		Holders []hold `json:"holders"`
	}
	busy := &BusyError{}
	r := request{method: "get-lock", name: name, body: fields{"name": name}}
	if _, err := c.transport.call(ctx, r, &reply); err == nil {
		for _, hold := range reply.Holders {
			busy.Holders = append(busy.Holders, hold.holder())
		}
	}
	return busy
}
