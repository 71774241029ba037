// Batches: concurrent acquires or releases of one session share a request. See docs/design/http-clients.md.

package lockstep

import (
	"cmp"
	"context"
	"errors"
	"io"
	"runtime"
	"slices"
	"sync"
	"time"

	"lockstep/internal/clock"
	"lockstep/internal/pool"
)

const (
	// batchCallsMax and batchBytesMax are the proxy's limits.
	batchCallsMax = 64
	batchBytesMax = 16 << 10
	// A batch waits for up to batchDelayMax while unansweredMax requests of its kind are in flight.
	batchDelayMax = 2 * time.Millisecond
	unansweredMax = 2
	// batchPauseMin is how long the client sends no batch after one has failed. It doubles until one succeeds.
	batchPauseMin = time.Second
	batchPauseMax = time.Minute
)

// A batcher makes the first attempts of one session's acquires, or of its releases.
type batcher struct {
	transport *transport
	// method is that of the batches.
	method method
	// answered signals that requests has decreased.
	answered chan struct{}

	mu sync.Mutex
	// unsent has the calls for the next batch. While isCollecting, a goroutine is about to take them.
	unsent       []*batchedCall
	isCollecting bool
	// requests counts the unanswered requests, except those that may be long polls.
	requests int
	// poll is the latest of those, until it is answered. It counts as in flight for only batchDelayMax after polledAt.
	poll     *request
	polledAt time.Time
}

// A batchedCall is a call's place in a batch.
type batchedCall struct {
	// request belongs to the batcher while the call is unsent.
	request *request
	// done is closed once the other fields are set.
	done  chan struct{}
	route pool.Route
	batchResult
	// failure is the error of the whole batch.
	failure error
	// mayHaveExecuted is that of the batch's request.
	mayHaveExecuted bool
}

type batchResult struct {
	Reply *claimReply  `json:"reply"`
	Error *ServerError `json:"error"`
}

func newBatcher(t *transport, m method) *batcher {
	return &batcher{transport: t, method: m, answered: make(chan struct{}, 1)}
}

// attempt is like [transport.attempt], but shares a request with other calls if there are any.
func (b *batcher) attempt(ctx context.Context, r *request, read func(io.Reader) error) (pool.Route, error) {
	call := b.join(r)
	if call == nil {
		return b.attemptAlone(ctx, r, read)
	}
	select {
	case <-call.done:
	case <-ctx.Done():
		b.leave(call)
		return pool.Route{}, ctx.Err()
	}

	if call.isReturned() {
		return b.attemptAlone(ctx, r, read)
	}

	r.mayHaveExecuted = call.mayHaveExecuted
	err := call.copyReply(r)
	if err == nil {
		r.isBatched = true
		return call.route, nil
	}
	if !r.isSent() {
		// The batch got no connection.
		return call.route, err
	}
	r.onFailure(err)
	if delay, isDue := call.singleRetry(err); isDue && sleep(ctx, delay) {
		return b.transport.attempt(ctx, r, read)
	}
	return call.route, err
}

// isReturned reports whether no batch was attempted, so that the call must be sent alone.
func (c *batchedCall) isReturned() bool {
	return c.failure == nil && c.Error == nil && c.Reply == nil
}

// copyReply sets r.reply, or returns the error of the batch or of the call.
func (c *batchedCall) copyReply(r *request) error {
	if c.failure != nil {
		return c.failure
	}
	if c.Error != nil {
		return c.Error
	}
	// This stands for the check of a single reply's marker.
	if r.method == methodAcquire && c.Reply.Outcome == "" || r.method == methodRelease && c.Reply.Released == nil {
		return errNotProxy
	}
	r.reply = *c.Reply
	return nil
}

// singleRetry reports whether a call may have failed only because it was in a batch, and when to repeat it alone. Such a
// failure is no reason to leave the proxy, or to log a retry.
func (c *batchedCall) singleRetry(err error) (delay time.Duration, isDue bool) {
	response, isResponse := err.(*ServerError)
	if !isResponse {
		return 0, err == errNotProxy
	}
	// The proxy retries a single call after these two refusals.
	isDue = c.failure != nil || response.Reason == "OVERLOADED" || response.Reason == "MOVING"
	return millis(response.RetryAfterMS), isDue
}

// attemptAlone sends a first attempt in a request of its own.
func (b *batcher) attemptAlone(ctx context.Context, r *request, read func(io.Reader) error) (pool.Route, error) {
	b.mu.Lock()
	if r.isLongPoll {
		b.poll = r
		b.polledAt = time.Now()
	} else {
		b.requests++
	}
	b.mu.Unlock()
	defer b.onAnswered(r)
	return b.transport.attempt(ctx, r, read)
}

func (b *batcher) onAnswered(r *request) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if !r.isLongPoll {
		b.requests--
		select {
		case b.answered <- struct{}{}:
		default:
		}
	} else if b.poll == r {
		b.poll = nil
	}
}

// join adds a call to the next batch, or returns nil if no other call is in flight.
func (b *batcher) join(r *request) *batchedCall {
	b.mu.Lock()
	defer b.mu.Unlock()
	isBusy := b.isCollecting || b.requests > 0 || b.poll != nil && time.Since(b.polledAt) < batchDelayMax
	if !isBusy || !b.transport.batchPause.allows(b.method) {
		return nil
	}
	call := &batchedCall{request: r, done: make(chan struct{})}
	b.unsent = append(b.unsent, call)
	if !b.isCollecting {
		b.isCollecting = true
		go b.send()
	}
	return call
}

// leave gives up on a call. One that was sent may still execute.
func (b *batcher) leave(call *batchedCall) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if i := slices.Index(b.unsent, call); i >= 0 {
		b.unsent = slices.Delete(b.unsent, i, i+1)
	} else if call.request.isSent() {
		call.request.mayHaveExecuted = true
	}
}

// send collects one batch, sends it, and passes its results to its calls.
func (b *batcher) send() {
	if !b.collect() {
		return
	}
	t := b.transport
	connection, route, err := t.pool.Take(t.open, b.method.priority)
	if err != nil {
		b.mu.Lock()
		defer b.mu.Unlock()
		b.endUnsent(route, err)
		return
	}
	defer connection.Done()
	batch := &request{method: b.method}
	calls := b.take(batch)
	if len(calls) == 0 {
		return
	}

	var reply struct {
		Results []batchResult `json:"results"`
	}
	reply.Results = make([]batchResult, 0, len(calls))
	err = t.exchange(t.open, connection, route, batch, func(body io.Reader) error { return b.method.decode(body, &reply) })
	b.onAnswered(batch)
	isMissing := func(result batchResult) bool { return result.Reply == nil && result.Error == nil }
	if err == nil && (len(reply.Results) != len(calls) || slices.ContainsFunc(reply.Results, isMissing)) {
		err = errNotProxy
	}
	t.batchPause.onResult(err)
	if err == nil && slices.ContainsFunc(reply.Results, func(result batchResult) bool { return result.Error == nil }) {
		t.onSuccess()
		t.replies.onReply(time.Since(batch.sentAt.Monotonic))
	}
	for i, call := range calls {
		call.route = route
		call.failure = err
		call.mayHaveExecuted = batch.mayHaveExecuted
		if err == nil {
			call.batchResult = reply.Results[i]
		}
		close(call.done)
	}
}

// collect lets more calls join, and reports whether there are several. Otherwise it ends the collection.
func (b *batcher) collect() bool {
	// One response wakes many callers, whose next calls are about to arrive.
	runtime.Gosched()
	b.mu.Lock()
	defer b.mu.Unlock()
	var timeout <-chan time.Time
	for isLate := false; !isLate && b.requests >= unansweredMax && len(b.unsent) < batchCallsMax; {
		if timeout == nil {
			timeout = time.After(batchDelayMax)
		}
		b.mu.Unlock()
		select {
		case <-b.answered:
		case <-timeout:
			isLate = true
		}
		b.mu.Lock()
	}
	if len(b.unsent) > 1 {
		return true
	}
	b.endUnsent(pool.Route{}, nil)
	return false
}

// endUnsent ends the collection without a batch. It needs the mutex.
func (b *batcher) endUnsent(route pool.Route, failure error) {
	for _, call := range b.unsent {
		call.route = route
		call.failure = failure
		close(call.done)
	}
	b.unsent = nil
	b.isCollecting = false
}

// take encodes as many calls as fit in a batch, and starts another batch for the rest.
func (b *batcher) take(batch *request) []*batchedCall {
	b.mu.Lock()
	defer b.mu.Unlock()
	// The request ids must increase. Acquires get theirs below.
	if b.method == methodReleaseBatch {
		slices.SortFunc(b.unsent, func(x, y *batchedCall) int { return cmp.Compare(x.request.id, y.request.id) })
	}
	const start, end = `{"calls":[`, `]}`
	body := append(make([]byte, 0, min(256*len(b.unsent), batchBytesMax)), start...)
	now := clock.Now()
	count := 0
	for _, call := range b.unsent[:min(len(b.unsent), batchCallsMax)] {
		longer := body
		if count > 0 {
			longer = append(longer, ',')
		}
		longer = call.request.appendTo(longer)
		// The proxy refuses a call that does not even fit alone, and so its batch.
		if count > 0 && len(longer)+len(end) > batchBytesMax {
			break
		}
		body = longer
		call.request.sentAt = now
		count++
	}
	batch.encoded = append(body, end...)

	calls := b.unsent[:count]
	b.unsent = slices.Clone(b.unsent[count:])
	b.isCollecting = len(b.unsent) > 0
	if b.isCollecting {
		go b.send()
	}
	if count > 0 {
		b.requests++
	}
	return calls
}

// A batchPause makes a client send single calls for some time after a failed batch. A load balancer may refuse all
// batches, and can do so in any way.
type batchPause struct {
	mu       sync.Mutex
	duration time.Duration
	endsAt   time.Time
	// isWorking means that a batch has succeeded, and none has failed since.
	isWorking bool
}

// allows lets only acquires find out whether batches work, because a release in a failed batch cannot reveal a loss.
func (p *batchPause) allows(batch method) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.isWorking || batch == methodAcquireBatch && time.Now().After(p.endsAt)
}

func (p *batchPause) onResult(err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if err == nil {
		p.isWorking = true
		p.duration = 0
		p.endsAt = time.Time{}
	} else if !errors.Is(err, pool.ErrNotSent) && time.Now().After(p.endsAt) {
		p.isWorking = false
		p.duration = min(max(2*p.duration, batchPauseMin), batchPauseMax)
		p.endsAt = time.Now().Add(p.duration)
	}
}
