// Leader election: the leader is the holder of a lock.

package lockstep

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"io"
	"iter"
	"slices"
	"time"
)

// campaignDelay keeps a leader whose terms end at once from spinning.
const campaignDelay = 100 * time.Millisecond

// A Holder describes a holder of a lock, such as an elected leader.
type Holder struct {
	// ClientID is the holder's [Config.ClientID].
	ClientID string
	// Value is what the holder has published, such as its address.
	Value string
	// Fence is the holder's fence. In an election, it identifies the term.
	Fence uint64
}

// Lead campaigns for a lock with a value, such as this process's address, and calls work for each term as leader.
//
// The work's context ends when the lock is lost ([ErrLost]), when the leader is asked to release it
// ([ErrRevokeRequested]), or with ctx. In the first two cases Lead campaigns again, whatever the work returns. The lock
// is released as soon as the work returns, and never before, so its cleanup does not overlap the next term.
//
// Ending ctx is a graceful shutdown: Lead returns nil, unless the work fails with an error other than the context's.
// If the work returns during its term, Lead resigns and returns its result. It also fails like [Client.Acquire].
func (c *Client) Lead(ctx context.Context, name, value string, work func(context.Context, *Lock) error, options ...Option) error {
	options = append(slices.Clone(options), Value(value))
	for {
		var elected *Lock
		var workErr error
		err := c.Do(ctx, name, func(ctx context.Context, lock *Lock) error {
			elected = lock
			ctx, cancel := context.WithCancelCause(ctx)
			defer cancel(nil)
			defer context.AfterFunc(lock.revokeRequested, func() { cancel(ErrRevokeRequested) })()
			workErr = work(ctx, lock)
			return workErr
		}, options...)

		if ctx.Err() != nil {
			if errors.Is(workErr, ctx.Err()) || errors.Is(workErr, context.Cause(ctx)) {
				return nil
			}
			return workErr
		}
		if elected == nil || !errors.Is(elected.Err(), ErrLost) && elected.revokeRequested.Err() == nil {
			return err
		}
		c.logger.WarnContext(ctx, "lockstep: term ended, campaigning again", "name", name, "error", err)
		sleep(ctx, campaignDelay)
	}
}

// Observe yields the leader of an election, or nil if there is none, at first and after each change.
//
// It reconnects through outages, during which the last result may be outdated. Use fences, not observation, to protect
// a resource. The sequence ends with one error: the context's, [ErrClosed], [ErrInvalid], [ErrDenied] or [ErrLimit].
func (c *Client) Observe(ctx context.Context, name string) iter.Seq2[*Holder, error] {
	return func(yield func(*Holder, error) bool) {
		ctx, cancel := join(ctx, c.open)
		defer cancel()
		o := observer{yield: yield}
		_, err := namespaceOf(name)
		for err == nil {
			r := request{method: "watch", name: name, body: fields{"name": name, "cursor": o.cursor}}
			var failure error
			_, err = c.transport.stream(ctx, r, func(events io.Reader) error {
				o.hasProgressed = false
				failure = o.read(events)
				// A stream that has worked starts over, with its new cursor and without backoff.
				if o.hasProgressed {
					return nil
				}
				return failure
			})
			if o.isStopped {
				return
			}
			if err == nil && ctx.Err() == nil {
				c.transport.logRetry(ctx, r, failure)
				sleep(ctx, backoffMin)
			}
		}
		yield(nil, annotate("observe", name, err))
	}
}

type holdID struct {
	SessionID string `json:"session_id"`
	RequestID uint64 `json:"request_id,string"`
}

// A hold is a holder as the API reports it.
type hold struct {
	holdID
	ClientID string `json:"client_id"`
	Value    []byte `json:"value"`
	Fence    uint64 `json:"fence,string"`
}

func (h hold) holder() Holder {
	return Holder{ClientID: h.ClientID, Value: string(h.Value), Fence: h.Fence}
}

// A batch is a message of a watch. Only the last message of a large batch has a cursor.
type batch struct {
	Resync  bool   `json:"resync"`
	Cursor  string `json:"cursor"`
	Changes []struct {
		Held  *hold   `json:"held"`
		Ended *holdID `json:"ended"`
	} `json:"changes"`
}

// An observer tracks a lock's holders across the streams of a watch.
type observer struct {
	yield func(*Holder, error) bool
	// holds are in grant order, as of cursor.
	holds  []hold
	cursor string
	// leader is the last result, and zero for none.
	leader                   Holder
	hasProgressed, isStopped bool
}

// read applies server-sent events until the stream fails or the consumer stops.
func (o *observer) read(events io.Reader) error {
	lines := bufio.NewScanner(events)
	lines.Buffer(nil, replyBytesMax)
	var pending batch
	isError := false
	for !o.isStopped && lines.Scan() {
		isError = isError || lines.Text() == "event: error"
		data, isData := bytes.CutPrefix(lines.Bytes(), []byte("data: "))
		if !isData {
			continue
		}
		if isError {
			problem := &ServerError{}
			return cmp.Or[error](json.Unmarshal(data, problem), problem)
		}
		var part batch
		if err := json.Unmarshal(data, &part); err != nil {
			return err
		}
		part.Changes = append(pending.Changes, part.Changes...)
		pending = part
		if pending.Cursor != "" {
			o.apply(pending)
			pending = batch{}
		}
	}
	return cmp.Or(lines.Err(), io.ErrUnexpectedEOF)
}

func (o *observer) apply(b batch) {
	if b.Resync {
		o.holds = nil
	}
	for _, change := range b.Changes {
		if change.Ended != nil {
			o.holds = slices.DeleteFunc(o.holds, func(h hold) bool { return h.holdID == *change.Ended })
		} else if change.Held != nil {
			if i := slices.IndexFunc(o.holds, func(h hold) bool { return h.holdID == change.Held.holdID }); i >= 0 {
				o.holds[i] = *change.Held
			} else {
				o.holds = append(o.holds, *change.Held)
			}
		}
	}
	isFirst := o.cursor == ""
	o.cursor = b.Cursor
	o.hasProgressed = true

	var leader Holder
	var result *Holder
	if len(o.holds) > 0 {
		leader = o.holds[0].holder()
		result = &leader
	}
	if isFirst || leader != o.leader {
		o.leader = leader
		o.isStopped = !o.yield(result, nil)
	}
}
