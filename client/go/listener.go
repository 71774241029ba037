// Events for the application's metrics.

package lockstep

import (
	"log/slog"
	"runtime/debug"
	"time"
)

// A Listener reports a client's activity, for metrics. Any field may be nil.
//
// The functions are called concurrently, and must not block. A panic is recovered and logged. The number of lock names
// is unbounded, so do not use them as metric labels.
type Listener struct {
	// OnAcquire is called when the wait for a lock or lease ends, including [Client.ResumeLease]. err is nil for a grant.
	OnAcquire func(name string, waited time.Duration, err error)
	// OnRelease is called once per grant, when the hold ends for any reason, including a loss.
	OnRelease func(name string, held time.Duration)
	// OnLoss is called at most once per grant, even if only the release reveals the loss. [Client.Close] is no loss.
	OnLoss func(name string, err error)
	// OnRetry is called for each failed attempt that will be repeated. operation is a method of the HTTP API, such as
	// "keep-alive".
	OnRetry func(operation string, err error)
}

// A reporter calls a Listener safely.
type reporter struct {
	listener Listener
	logger   *slog.Logger
}

func (r reporter) onAcquire(name string, waited time.Duration, err error) {
	if r.listener.OnAcquire != nil {
		defer r.logPanic()
		r.listener.OnAcquire(name, waited, err)
	}
}

func (r reporter) onRelease(name string, held time.Duration) {
	if r.listener.OnRelease != nil {
		defer r.logPanic()
		r.listener.OnRelease(name, held)
	}
}

func (r reporter) onLoss(name string, err error) {
	if r.listener.OnLoss != nil {
		defer r.logPanic()
		r.listener.OnLoss(name, err)
	}
}

func (r reporter) onRetry(operation string, err error) {
	if r.listener.OnRetry != nil {
		defer r.logPanic()
		r.listener.OnRetry(operation, err)
	}
}

func (r reporter) logPanic() {
	if value := recover(); value != nil {
		r.logger.Error("lockstep: the listener panicked", "panic", value, "stack", string(debug.Stack()))
	}
}
