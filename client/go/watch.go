// Watches: the changes to the holds of a lock or a subtree.

package lockstep

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"io"
	"iter"
	"strings"
)

// A Batch is a group of changes. Apply all of them before acting on the result.
type Batch struct {
	// IsInitialState means that Changes lists all current holds, and replaces everything received before.
	IsInitialState bool
	// Changes starts with the oldest. It is empty only in an initial state.
	Changes []Change
}

// A Change is a grant, a new value, or the end of a hold.
type Change struct {
	// Name is the name of the lock.
	Name string
	// HoldID is the same in all changes of one hold. Its form is SESSION/REQUEST_ID.
	HoldID string
	// Held is the hold's new state, or nil if it has ended.
	Held *Holder
	// Ended is empty unless the hold has ended.
	Ended EndReason
}

// An EndReason says why a hold has ended.
type EndReason string

// The reasons for the end of a hold.
const (
	EndReleased  EndReason = "released"
	EndCancelled EndReason = "cancelled"
	EndExpired   EndReason = "expired"
	EndClosed    EndReason = "closed"
	EndRevoked   EndReason = "revoked"
	EndMaxHold   EndReason = "max-hold"
)

// Watch yields the initial state of a lock, and then the changes to its holds, in order and without gaps.
//
// It resumes after an outage, with a new initial state if it has missed too much. Meanwhile the last result may be
// outdated, so use fences, not a watch, to protect a resource. The sequence ends with one error: the context's,
// [ErrClosed], [ErrInvalid], [ErrDenied] or [ErrLimit].
func (c *Client) Watch(ctx context.Context, name string) iter.Seq2[Batch, error] {
	return func(yield func(Batch, error) bool) {
		c.watch(ctx, &watcher{name: name, yield: yield})
	}
}

// WatchPrefix is [Client.Watch] for all locks at or below a path, which may be a namespace such as /ls/shop. It matches
// whole segments: /ls/a/b covers /ls/a/b/1, but not /ls/a/b-old.
func (c *Client) WatchPrefix(ctx context.Context, path string) iter.Seq2[Batch, error] {
	return func(yield func(Batch, error) bool) {
		c.watch(ctx, &watcher{name: path, isPrefix: true, yield: yield})
	}
}

// A watcher has the state of a watch across its streams.
type watcher struct {
	name                     string
	isPrefix                 bool
	yield                    func(Batch, error) bool
	cursor                   string
	hasProgressed, isStopped bool
	// skipsResume starts every stream with an initial state. A resumed stream can be silent for 5 s, so it does not show
	// that the watch has recovered.
	skipsResume bool
	onRetry     func(error)
}

func (w *watcher) request() *request {
	body := fields{"name": w.name, "prefix": w.isPrefix}
	if !w.skipsResume {
		body["cursor"] = w.cursor
	}
	return &request{method: methodWatch, name: w.name, body: body, isLongPoll: true, onRetry: w.onRetry}
}

func (c *Client) watch(ctx context.Context, w *watcher) {
	ctx, cancel := join(ctx, c.open)
	defer cancel()
	_, err := namespaceOf(w.name)
	if w.isPrefix {
		err = checkPrefix(w.name)
	}
	for err == nil {
		r := w.request()
		var failure error
		err = c.transport.stream(ctx, r, func(events io.Reader) error {
			w.hasProgressed = false
			failure = w.read(events)
			// A stream that has worked starts over, with its new cursor and without backoff.
			if w.hasProgressed {
				return nil
			}
			return failure
		})
		if w.isStopped {
			return
		}
		if err == nil && ctx.Err() == nil {
			c.transport.onRetry(ctx, r, failure)
			sleep(ctx, backoffMin)
		}
	}
	w.yield(Batch{}, annotate("watch", w.name, err))
}

// read yields the batches in a stream of server-sent events, until it fails or the consumer stops.
func (w *watcher) read(events io.Reader) error {
	lines := bufio.NewScanner(events)
	lines.Buffer(nil, replyBytesMax)
	var changes []Change
	isError := false
	for !w.isStopped && lines.Scan() {
		isError = isError || string(lines.Bytes()) == "event: error"
		data, isData := bytes.CutPrefix(lines.Bytes(), []byte("data: "))
		if !isData {
			continue
		}
		if isError {
			problem := &ServerError{}
			return cmp.Or[error](json.Unmarshal(data, problem), problem)
		}
		var part batchPart
		if err := json.Unmarshal(data, &part); err != nil {
			return err
		}
		changes = part.appendTo(changes)
		if part.Cursor == "" {
			continue
		}
		w.cursor = part.Cursor
		w.hasProgressed = true
		if part.Resync || len(changes) > 0 {
			w.isStopped = !w.yield(Batch{IsInitialState: part.Resync, Changes: changes}, nil)
		}
		changes = nil
	}
	return cmp.Or(lines.Err(), io.ErrUnexpectedEOF)
}

// A batchPart is a message of a watch. Only the last part of a batch has a cursor.
type batchPart struct {
	Resync  bool   `json:"resync"`
	Cursor  string `json:"cursor"`
	Changes []struct {
		Name  string `json:"name"`
		Held  *hold  `json:"held"`
		Ended *struct {
			holdID
			Reason string `json:"reason"`
		} `json:"ended"`
	} `json:"changes"`
}

func (p batchPart) appendTo(changes []Change) []Change {
	for _, change := range p.Changes {
		if held := change.Held; held != nil {
			holder := held.holder()
			changes = append(changes, Change{Name: change.Name, HoldID: held.text(), Held: &holder})
		} else if ended := change.Ended; ended != nil {
			reason := strings.ToLower(strings.TrimPrefix(ended.Reason, "END_REASON_"))
			reason = strings.ReplaceAll(reason, "_", "-")
			changes = append(changes, Change{Name: change.Name, HoldID: ended.text(), Ended: EndReason(reason)})
		}
	}
	return changes
}
