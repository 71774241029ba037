// The limit on a session's acquires in transit, and their request ids.

package lockstep

import (
	"context"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
)

// transitMax is the number of skipped request ids that the cluster remembers. It rejects a late acquire beyond those. One
// barrier can be in transit too, because the request that skips the others is not skipped itself.
const transitMax = 64

// A semaphore has an element for each place that is in use.
type semaphore chan struct{}

func (s semaphore) enter(ctx context.Context) error {
	select {
	case s <- struct{}{}:
		return nil
	case <-ctx.Done():
		return interrupted(ctx, nil)
	}
}

func (s semaphore) leave() { <-s }

// A window admits acquires as fast as they reach the cluster. A burst therefore keeps its request ids nearly in order,
// and does not starve the keep-alives of a process with little CPU time.
//
// A queued acquire gets no reply, so it counts as arrived once a later request has been answered. A timer would keep
// admitting acquires during an overload.
type window struct {
	places        semaphore
	lastRequestID atomic.Uint64
	// barrier makes one round trip to the cluster.
	barrier func()
	// onRoom is called after a place has been freed.
	onRoom func(isAnswered bool)

	mu sync.Mutex
	// alone has the places whose acquires were sent outside a batch. A batch is always answered, so it needs no barrier.
	alone      map[*place]struct{}
	isFlushing bool
}

// A place is an acquire's share of a window, until the acquire or its cancel has arrived.
type place struct {
	window *window
	// isLeft changes only under the window's mutex.
	isLeft atomic.Bool
}

func newWindow(barrier func()) *window {
	return &window{places: make(semaphore, transitMax), barrier: barrier, onRoom: func(bool) {}, alone: map[*place]struct{}{}}
}

func (w *window) hasRoom() bool { return len(w.places) < transitMax }

// onSentAlone lets a barrier free the place.
func (p *place) onSentAlone() {
	w := p.window
	w.mu.Lock()
	defer w.mu.Unlock()
	if !p.isLeft.Load() {
		w.alone[p] = struct{}{}
		w.flushIfCrowded()
	}
}

// onAnswered frees the place of an acquire that has its outcome, or is queued.
func (p *place) onAnswered() { p.free(true) }

// leave frees the place for any other reason. Only the first of these calls has an effect.
func (p *place) leave() { p.free(false) }

func (p *place) free(isAnswered bool) {
	if p.isLeft.Load() {
		return
	}
	w := p.window
	w.mu.Lock()
	wasLeft := p.isLeft.Swap(true)
	delete(w.alone, p)
	w.mu.Unlock()
	if !wasLeft {
		w.places.leave()
		w.onRoom(isAnswered)
	}
}

func (w *window) flushIfCrowded() {
	if !w.isFlushing && len(w.alone) >= transitMax/2 {
		w.isFlushing = true
		go w.flush(slices.Collect(maps.Keys(w.alone)))
	}
}

func (w *window) flush(sent []*place) {
	w.barrier()
	for _, p := range sent {
		p.leave()
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.isFlushing = false
	w.flushIfCrowded()
}
