// The time that an acquire may take after its Wait has elapsed. The cluster ends the wait, so the outcome is always late.

package lockstep

import (
	"context"
	"sync"
	"time"
)

const (
	// overtimeMax applies while the cluster answers, such as during a burst of calls.
	overtimeMax = 2 * time.Second
	// overtimeSilenceMax applies while it does not.
	overtimeSilenceMax = 250 * time.Millisecond
	// coldRoundTrips is the cost of a request on a new connection: TCP, TLS, HTTP/2 and the request itself.
	coldRoundTrips = 4
	// firstReplyTimeout lets a new client connect, however short its wait is.
	firstReplyTimeout = time.Second
)

// A replyTimes records a client's successful calls, to tell a distant or busy cluster from a silent one.
type replyTimes struct {
	mu sync.Mutex
	// latest is zero before the first reply.
	latest       time.Time
	roundTripMin time.Duration
}

func (r *replyTimes) onReply(roundTrip time.Duration) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.latest.IsZero() || roundTrip < r.roundTripMin {
		r.roundTripMin = roundTrip
	}
	r.latest = time.Now()
}

// timeLeft returns how long an acquire with a positive Wait may continue without another reply.
func (r *replyTimes) timeLeft(s settings) time.Duration {
	r.mu.Lock()
	defer r.mu.Unlock()
	overtime := time.Since(time.Time(s.waitUntil))
	if r.latest.IsZero() {
		return max(overtimeSilenceMax, firstReplyTimeout-*s.wait) - overtime
	}
	silence := min(overtime, time.Since(r.latest))
	return min(r.silenceMaxLocked()-silence, overtimeMax-overtime)
}

// isAnswering reports whether the latest reply is too recent for an acquire to give up on the cluster.
func (r *replyTimes) isAnswering() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return time.Since(r.latest) < r.silenceMaxLocked()
}

func (r *replyTimes) silenceMaxLocked() time.Duration {
	return overtimeSilenceMax + coldRoundTrips*r.roundTripMin
}

// limitAcquire returns a context that ends with ErrUnavailable when a try or a timed wait must give up.
func (c *Client) limitAcquire(ctx context.Context, s settings) (context.Context, context.CancelFunc) {
	if s.wait == nil {
		return ctx, func() {}
	}
	end := time.Time(s.waitUntil)
	if *s.wait <= 0 {
		return context.WithDeadlineCause(ctx, end.Add(c.callTimeout), ErrUnavailable)
	}
	ctx, cancel := context.WithCancelCause(ctx)
	timer := time.AfterFunc(time.Until(end), func() {
		defer cancel(ErrUnavailable)
		for {
			left := c.transport.replies.timeLeft(s)
			if left <= 0 || !sleep(ctx, left) {
				return
			}
		}
	})
	return ctx, func() {
		timer.Stop()
		cancel(nil)
	}
}
