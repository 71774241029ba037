// Package logqueue writes log records in the background, so that a blocked output delays no renewal, release or report
// of a loss.
package logqueue

import (
	"context"
	"log/slog"
	"sync"
	"time"
)

const (
	// recordsMax has room for the loss of several full sessions. Further records are dropped.
	recordsMax = 10_000
	// flushTimeout is how long a write may take before the output counts as blocked.
	flushTimeout = 250 * time.Millisecond
)

// A Logger passes its records to another logger in order, and never waits for it. It has a goroutine only while records
// are pending.
type Logger struct {
	*slog.Logger
	queue *queue
}

// New returns a logger that writes to output.
func New(output *slog.Logger) *Logger {
	q := &queue{}
	return &Logger{Logger: slog.New(handler{output: output.Handler(), queue: q}), queue: q}
}

// Flush waits briefly for the pending records, because the process may be about to exit. It returns at once if the
// output is known to be blocked.
func (l *Logger) Flush() {
	l.queue.mu.Lock()
	drained := l.queue.drained
	deadline := l.queue.progressAt.Add(flushTimeout)
	l.queue.mu.Unlock()
	if drained == nil {
		return
	}
	select {
	case <-drained:
	case <-time.After(time.Until(deadline)):
	}
}

type queue struct {
	mu     sync.Mutex
	writes []func()
	// drained is nil unless the goroutine runs, and is closed when it ends.
	drained chan struct{}
	// progressAt is when the goroutine or its latest write started.
	progressAt time.Time
}

func (q *queue) push(write func()) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if len(q.writes) >= recordsMax {
		return
	}
	q.writes = append(q.writes, write)
	if q.drained == nil {
		q.drained = make(chan struct{})
		q.progressAt = time.Now()
		go q.drain()
	}
}

func (q *queue) drain() {
	for write := q.pop(); write != nil; write = q.pop() {
		ignorePanic(write)
	}
}

// pop returns nil if the queue is empty. The goroutine must then end.
func (q *queue) pop() func() {
	q.mu.Lock()
	defer q.mu.Unlock()
	if len(q.writes) == 0 {
		q.writes = nil
		close(q.drained)
		q.drained = nil
		return nil
	}
	write := q.writes[0]
	q.writes = q.writes[1:]
	q.progressAt = time.Now()
	return write
}

// A handler survives a panic of its output, at the cost of the record, attributes or group.
type handler struct {
	output slog.Handler
	queue  *queue
}

func (h handler) Enabled(ctx context.Context, level slog.Level) bool {
	isEnabled := false
	ignorePanic(func() { isEnabled = h.output.Enabled(ctx, level) })
	return isEnabled
}

func (h handler) Handle(ctx context.Context, record slog.Record) error {
	record = record.Clone()
	h.queue.push(func() { _ = h.output.Handle(ctx, record) })
	return nil
}

func (h handler) WithAttrs(attributes []slog.Attr) slog.Handler {
	ignorePanic(func() { h.output = h.output.WithAttrs(attributes) })
	return h
}

func (h handler) WithGroup(name string) slog.Handler {
	ignorePanic(func() { h.output = h.output.WithGroup(name) })
	return h
}

// ignorePanic calls the application's handler. There is no other place to report its failure.
func ignorePanic(call func()) {
	defer func() { _ = recover() }()
	call()
}
