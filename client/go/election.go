// Leader election: the leader is the holder of a lock.

package lockstep

import (
	"context"
	"errors"
	"iter"
	"slices"
	"time"

	"lockstep/internal/adapter"
)

// campaignDelay keeps a leader whose terms end at once from spinning.
const campaignDelay = 100 * time.Millisecond

// overdueDelay is how long a leader's work may take to stop without a warning.
const overdueDelay = 10 * time.Second

// Lead campaigns for a lock with a value, such as this process's address, and calls work for each term as leader.
//
// The work's context ends when the lock is lost ([ErrLost]), when the leader is asked to release it
// ([ErrReleaseRequested]), or with ctx. In the first two cases Lead logs any error of the work, and campaigns again. The
// lock is released as soon as the work returns, and never before, so the fence stays valid for a checkpoint unless it is
// lost or the client is closed. Lead logs a warning if the work is still running 10 s after its context has ended.
//
// Ending ctx is a graceful shutdown: Lead waits up to 2 s for the cluster to confirm its release, or the end of its
// campaign. It then returns nil, unless the work fails with an error other than the context's.
// If the work returns during its term, Lead resigns, logs any failure, and returns the result, unless that is the error of
// [Lock.Fence] after a suspend: then it campaigns again. It also fails like [Client.Acquire], and waits up to 2 s for the
// end of its campaign before it returns [ErrClosed].
func (c *Client) Lead(ctx context.Context, name, value string, work func(context.Context, *Lock) error, options ...Option) error {
	options = append(slices.Clone(options), Value(value))
	for {
		elected, err := c.campaign(ctx, name, options)
		if err != nil {
			if ctx.Err() != nil {
				return nil
			}
			return err
		}
		var workErr error
		err = run(ctx, elected, func(ctx context.Context, lock *Lock) error {
			term, cancel := context.WithCancelCause(ctx)
			defer cancel(nil)
			defer context.AfterFunc(lock.releaseRequested, func() { cancel(ErrReleaseRequested) })()
			mustStop := term
			if adapter.DeclinesRequests(ctx) {
				mustStop = ctx
			}
			defer c.warnIfOverdue(mustStop, name)()
			workErr = work(term, lock)
			return workErr
		}, elected)

		if ctx.Err() != nil {
			if errors.Is(workErr, ctx.Err()) || errors.Is(workErr, context.Cause(ctx)) {
				return nil
			}
			return workErr
		}
		isLost := elected.loss() != nil || elected.isLostAtRelease.Load()
		if !isLost && elected.releaseRequested.Err() == nil && !errors.Is(workErr, errUnconfirmed) {
			if workErr != nil && !errors.Is(workErr, context.Canceled) {
				c.logger.WarnContext(ctx, "lockstep: election ended, because the leader's work failed", "name", name, "error", workErr)
				c.logger.Flush()
			}
			return err
		}
		// The next acquire of a closed client fails at once.
		if c.open.Err() == nil {
			c.logger.WarnContext(ctx, "lockstep: term ended, campaigning again", "name", name, "error", err)
			sleep(ctx, campaignDelay)
		}
	}
}

// warnIfOverdue logs a warning overdueDelay after ctx ends, unless onReturn is called first.
func (c *Client) warnIfOverdue(ctx context.Context, name string) (onReturn func()) {
	working, cancel := context.WithCancel(context.Background())
	stop := context.AfterFunc(ctx, func() {
		if sleep(working, overdueDelay) {
			c.logger.WarnContext(ctx, "lockstep: the leader's work is still running 10 s after it was asked to stop; "+
				"if it hangs, kill and restart this process", "name", name)
		}
	})
	return func() {
		stop()
		cancel()
	}
}

// campaign is like Acquire, but waits briefly for its cancel if ctx ends or the client is closed. The process may be about
// to exit, and a wait that it left in the queue would win the next election.
func (c *Client) campaign(ctx context.Context, name string, options []Option) (*Lock, error) {
	var cancelled <-chan struct{}
	lock, err := c.acquire(ctx, name, newSettings(options), func(ctx context.Context, namespace string, r *request) (*Lock, error) {
		lock, err := c.acquireInSession(ctx, namespace, r)
		cancelled = r.cancelled
		return lock, err
	})
	if cancelled != nil && (ctx.Err() != nil || c.open.Err() != nil) {
		select {
		case <-cancelled:
		case <-time.After(releaseTimeout):
		}
	}
	return lock, err
}

// IsLeader reports whether this client holds the named lock exclusively, through [Client.Lead] or any other acquire, and
// [Lock.Fence] would succeed. A lease does not count. It never blocks, so it suits a health check or a gauge. Only a fence
// protects a write.
func (c *Client) IsLeader(name string) bool {
	exclusive := c.holds.list(holdKey{name: name, isExclusive: true})
	return slices.ContainsFunc(exclusive, func(lock *Lock) bool { return lock.check() == nil })
}

// Observe yields the leader of an election, or nil if there is none, at first and after each change.
//
// It reconnects through outages, during which the last result may be outdated. Use fences, not observation, to protect
// a resource. The sequence ends with one error: the context's, [ErrClosed], [ErrInvalid], [ErrDenied] or [ErrLimit].
func (c *Client) Observe(ctx context.Context, name string) iter.Seq2[*Holder, error] {
	return func(yield func(*Holder, error) bool) {
		var holds []Change
		// previous is zero if there was no leader.
		var previous Holder
		isFirst := true
		for batch, err := range c.Watch(ctx, name) {
			if err != nil {
				yield(nil, err)
				return
			}
			var leader Holder
			var result *Holder
			if holds = batch.applyTo(holds); len(holds) > 0 {
				leader = *holds[0].Held
				result = &leader
			}
			if isFirst || leader != previous {
				isFirst = false
				previous = leader
				if !yield(result, nil) {
					return
				}
			}
		}
	}
}

// applyTo updates a list with the latest change of each current hold, in grant order.
func (b Batch) applyTo(holds []Change) []Change {
	if b.IsInitialState {
		holds = nil
	}
	for _, change := range b.Changes {
		isSameHold := func(other Change) bool { return other.HoldID == change.HoldID }
		if change.Held == nil {
			holds = slices.DeleteFunc(holds, isSameHold)
		} else if i := slices.IndexFunc(holds, isSameHold); i >= 0 {
			holds[i] = change
		} else {
			holds = append(holds, change)
		}
	}
	return holds
}
