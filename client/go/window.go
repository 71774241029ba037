// The limit on a session's acquires in transit.

package lockstep

import (
	"context"
	"maps"
	"sync"
)

// transitMax is below the 64 skipped request ids after which the cluster rejects a late one.
const transitMax = 48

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
	places semaphore
	// barrier makes one round trip to the cluster.
	barrier func()

	mu sync.Mutex
	// sent has the request ids that were sent, and still have a place.
	sent       map[uint64]bool
	isFlushing bool
}

func newWindow(barrier func()) *window {
	return &window{places: make(semaphore, transitMax), barrier: barrier, sent: map[uint64]bool{}}
}

// onSend takes over an acquire's place, until its onArrival or a barrier.
func (w *window) onSend(requestID uint64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.sent[requestID] = true
	w.flushIfCrowded()
}

func (w *window) onArrival(requestID uint64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.sent[requestID] {
		delete(w.sent, requestID)
		w.places.leave()
	}
}

func (w *window) flushIfCrowded() {
	if !w.isFlushing && len(w.sent) >= transitMax/2 {
		w.isFlushing = true
		go w.flush(maps.Clone(w.sent))
	}
}

func (w *window) flush(sent map[uint64]bool) {
	w.barrier()
	for requestID := range sent {
		w.onArrival(requestID)
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.isFlushing = false
	w.flushIfCrowded()
}
