package logqueue

import (
	"bytes"
	"context"
	"log/slog"
	"testing"
)

// A gatedWriter blocks until its gate is closed.
type gatedWriter struct {
	gate chan struct{}
	text bytes.Buffer
}

func (w *gatedWriter) Write(line []byte) (int, error) {
	<-w.gate
	return w.text.Write(line)
}

func TestBlockedOutputKeepsOnlyTheOldestRecords(t *testing.T) {
	output := &gatedWriter{gate: make(chan struct{})}
	logger := New(slog.New(slog.NewTextHandler(output, nil)))
	logger.With("name", "a").Warn("first")
	for range 2 * recordsMax {
		logger.Warn("later")
	}
	logger.Flush()
	drained := logger.queue.drained
	close(output.gate)
	<-drained
	lines := bytes.Split(bytes.TrimSpace(output.text.Bytes()), []byte("\n"))
	// One record may have left the queue before it was full.
	if len(lines) < recordsMax || len(lines) > recordsMax+1 || !bytes.HasSuffix(lines[0], []byte("msg=first name=a")) {
		t.Fatalf("got %d lines, starting with %s", len(lines), lines[0])
	}
}

// A brokenHandler panics in every method, except that it enables warnings.
type brokenHandler struct {
	slog.Handler
	handled chan string
}

func (h brokenHandler) Enabled(ctx context.Context, level slog.Level) bool {
	return level == slog.LevelWarn || h.Handler.Enabled(ctx, level)
}

func (h brokenHandler) Handle(_ context.Context, record slog.Record) error {
	h.handled <- record.Message
	panic("the context has no request id")
}

func TestPanickingOutputStopsNeitherTheCallerNorTheQueue(t *testing.T) {
	output := brokenHandler{handled: make(chan string, 3)}
	logger := New(slog.New(output))
	logger.Warn("first")
	logger.Error("dropped")
	logger.With("name", "a").WithGroup("group").Warn("second")
	for _, want := range []string{"first", "second"} {
		if got := <-output.handled; got != want {
			t.Fatalf("got %q, want %q", got, want)
		}
	}
}
