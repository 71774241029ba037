package logqueue

import (
	"bytes"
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
