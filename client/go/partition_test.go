// Tests of partitions that are specific to Go, or to its transport.

package lockstep_test

import (
	"context"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"path"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"lockstep"
)

// A poolWorker counts its work, which returns when it is cancelled.
type poolWorker struct {
	running, starts atomic.Int32
	leave           context.CancelFunc
	result          <-chan error
}

func startWorker(t *testing.T, client *lockstep.Client, name string, count int) *poolWorker {
	ctx, leave := context.WithCancel(background)
	t.Cleanup(leave)
	w := &poolWorker{leave: leave}
	w.result = start(func() error {
		return client.Partitions(ctx, name, count, lockstep.WorkerConfig{}, func(ctx context.Context, _ *lockstep.Partition) error {
			w.starts.Add(1)
			w.running.Add(1)
			defer w.running.Add(-1)
			<-ctx.Done()
			return ctx.Err()
		})
	})
	return w
}

func (w *poolWorker) waitFor(t *testing.T, share int32) {
	t.Helper()
	eventually(t, "the worker has its share", func() bool { return w.running.Load() == share })
}

// gate starts a relay that does not forward the methods that isRefused selects.
func gate(t *testing.T, isRefused func(method string) bool) *httptest.Server {
	proxy := httputil.NewSingleHostReverseProxy(must(url.Parse(server.Proxy)))
	proxy.ErrorLog = slog.NewLogLogger(slog.NewTextHandler(io.Discard, nil), slog.LevelError)
	listener := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if isRefused(path.Base(r.URL.Path)) {
			w.WriteHeader(http.StatusBadGateway)
		} else {
			proxy.ServeHTTP(w, r)
		}
	}))
	t.Cleanup(listener.Close)
	return listener
}

func TestPartitionArgumentsAreCheckedBeforeAnyRequest(t *testing.T) {
	client := connect(t, gate(t, func(method string) bool {
		t.Error("sent", method)
		return false
	}).URL)
	for _, name := range []string{"/ls/a", "/ls/a/b/", "/ls/a//b", "/ls/a/\u0085", "/ls/a/\xff", "/ls/a/" + strings.Repeat("b", 496)} {
		expect(t, receive(t, startWorker(t, client, name, 1).result), lockstep.ErrInvalid)
		for _, err := range client.ObservePartitions(background, name) {
			expect(t, err, lockstep.ErrInvalid)
		}
	}
	for _, count := range []int{-1, 0, 1001} {
		expect(t, receive(t, startWorker(t, client, "/ls/a/b", count).result), lockstep.ErrInvalid)
		expect(t, errorOf(lockstep.PartitionOf("key", count)), lockstep.ErrInvalid)
	}
	work := func(context.Context, *lockstep.Partition) error { return nil }
	expect(t, client.Partitions(background, "/ls/a/b", 1, lockstep.WorkerConfig{Address: strings.Repeat("a", 1025)}, work), lockstep.ErrInvalid)
	expect(t, client.Partitions(background, "/ls/a/b", 1, lockstep.WorkerConfig{ID: "a leaving"}, work), lockstep.ErrInvalid)
	expect(t, client.Partitions(background, "/ls/a/b", 1, lockstep.WorkerConfig{}, nil), lockstep.ErrInvalid)
}

func TestThousandPartitionsAreHandedOverWithoutALoss(t *testing.T) {
	const name = "/ls/test/thousand"
	config := startSecured(t)
	config.Listener.OnLoss = func(_ string, err error) { t.Error(err) }
	client := open(t, config)
	first := startWorker(t, client, name, 1000)
	first.waitFor(t, 1000)
	joinedAt := time.Now()
	second := startWorker(t, client, name, 1000)
	second.waitFor(t, 500)
	t.Log("500 partitions moved in", time.Since(joinedAt))
	first.leave()
	expect(t, receive(t, first.result), nil)
	second.waitFor(t, 1000)
	if starts := first.starts.Load() + second.starts.Load(); starts != 2000 {
		t.Fatalf("work started %d times, want 2000", starts)
	}
	expect(t, client.Close(), nil)
	expect(t, receive(t, second.result), lockstep.ErrClosed)
}

func TestPartitionKeepsItsFenceForCleanupUnlessItIsLost(t *testing.T) {
	client, name := setUp(t)
	ctx, leave := context.WithCancel(background)
	defer leave()
	events := make(chan error, 16)
	result := start(func() error {
		return client.Partitions(ctx, name, 1, lockstep.WorkerConfig{}, func(ctx context.Context, partition *lockstep.Partition) error {
			events <- nil
			<-ctx.Done()
			events <- context.Cause(ctx)
			events <- errorOf(partition.Fence())
			return nil
		})
	})
	check := func(stop func(), cause, fenceErr error) {
		t.Helper()
		receive(t, events)
		stop()
		expect(t, receive(t, events), cause)
		expect(t, receive(t, events), fenceErr)
	}
	for _, lock := range []string{name + "/partitions", name + "/members"} {
		check(func() { server.RequestRevoke(t, lock) }, lockstep.ErrReleaseRequested, nil)
		check(func() { server.Revoke(t, lock) }, lockstep.ErrLost, lockstep.ErrLost)
	}
	check(leave, context.Canceled, nil)
	expect(t, receive(t, result), nil)
}

func TestPartitionWorkerLeavesOnlyIfAFailureLasts(t *testing.T) {
	t.Parallel()
	for _, refused := range []string{"watch", "acquire"} {
		t.Run(refused, func(t *testing.T) {
			outsider, name := setUp(t)
			blocker := must(outsider.Acquire(background, name+"/partitions", lockstep.Semaphore(2)))
			var isRefusing atomic.Bool
			relay := gate(t, func(method string) bool { return isRefusing.Load() && method == refused })
			worker := startWorker(t, connect(t, relay.URL), name, 2)
			server.WaitFor(t, name+"/partitions", 2, 1)

			// Neither an idle watch nor a queued acquire has anything to report after it reconnects.
			relay.CloseClientConnections()
			time.Sleep(server.Config().TTL + time.Second)
			if worker.running.Load() != 1 || worker.starts.Load() != 1 {
				t.Fatal("one broken connection stopped the work")
			}

			isRefusing.Store(true)
			relay.CloseClientConnections()
			expect(t, blocker.Release(background), nil)
			server.WaitFor(t, name+"/members", 0, 0)
			isRefusing.Store(false)
			worker.waitFor(t, 2)
		})
	}
}

func TestStuckPartitionsShareAWarning(t *testing.T) {
	_, name := setUp(t)
	var lines lineCounter
	config := server.Config()
	config.Logger = slog.New(slog.NewTextHandler(&lines, nil))
	client := open(t, config)
	ctx, leave := context.WithCancel(background)
	defer leave()
	var starts atomic.Int32
	unblocked := make(chan struct{})
	result := start(func() error {
		return client.Partitions(ctx, name, 50, lockstep.WorkerConfig{}, func(context.Context, *lockstep.Partition) error {
			if starts.Add(1) == 50 {
				leave()
			}
			<-unblocked
			return nil
		})
	})
	eventually(t, "the work is logged", func() bool { return lines.Load() > 0 })
	server.WaitFor(t, name+"/partitions", 50, 0)
	close(unblocked)
	expect(t, receive(t, result), nil)
	if count := lines.Load(); count > 2 {
		t.Fatalf("got %d warnings, want 1 or 2", count)
	}
}

func TestFailuresWhileStoppingAreSummarizedBeforeTheCallReturns(t *testing.T) {
	_, name := setUp(t)
	var output strings.Builder
	config := server.Config()
	config.Logger = slog.New(slog.NewTextHandler(&output, nil))
	client := open(t, config)
	ctx, leave := context.WithCancel(background)
	defer leave()
	var starts atomic.Int32
	expect(t, client.Partitions(ctx, name, 50, lockstep.WorkerConfig{}, func(ctx context.Context, _ *lockstep.Partition) error {
		if starts.Add(1) == 50 {
			leave()
		}
		<-ctx.Done()
		return io.ErrShortWrite
	}), nil)
	if text := output.String(); strings.Count(text, "short write") != 2 || !strings.Contains(text, "failures=49") {
		t.Fatalf("want one failure and a summary of 49, got:\n%s", text)
	}
}
