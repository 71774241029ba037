// Tests of the limit on a session's acquires in transit, with a stub whose replies the test controls.

package lockstep

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"net/http"
	"net/http/httptest"
	"path"
	"slices"
	"sync"
	"testing"
	"time"
)

type stubCall struct {
	Session   string
	RequestID uint64 `json:"request_id"`
	Calls     []stubCall
}

// A stub is a proxy without locks, which records the calls. Its sessions are numbered from "1".
type stub struct {
	t  *testing.T
	mu sync.Mutex
	// paused has the methods that get no reply yet. A batch counts as its calls.
	paused map[string]bool
	calls  map[string][]stubCall
	// outcome is that of each acquire, after acquireDelay.
	outcome      string
	acquireDelay time.Duration
	// isFull makes a quota refuse new sessions.
	isFull bool
}

func newStub(t *testing.T, ttl time.Duration) (*stub, *Client) {
	s := &stub{t: t, paused: map[string]bool{}, calls: map[string][]stubCall{}, outcome: "OUTCOME_GRANTED"}
	proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { s.serve(w, r, ttl) }))
	t.Cleanup(proxy.Close)
	quiet := slog.New(slog.NewTextHandler(io.Discard, nil))
	client, err := New(Config{Proxies: []string{proxy.URL}, TTL: ttl, Logger: quiet, IgnoreEnvironment: true})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { client.Close() })
	return s, client
}

func (s *stub) serve(w http.ResponseWriter, r *http.Request, ttl time.Duration) {
	var body stubCall
	if json.NewDecoder(r.Body).Decode(&body) != nil {
		return
	}
	method, calls := path.Base(r.URL.Path), []stubCall{body}
	if body.Calls != nil {
		method = method[:len(method)-len("-batch")]
		calls = body.Calls
	}
	if !slices.IsSortedFunc(calls, func(a, b stubCall) int { return cmp.Compare(a.RequestID, b.RequestID) }) {
		s.t.Errorf("a batch of %ss is out of order", method)
	}
	s.mu.Lock()
	s.calls[method] = append(s.calls[method], calls...)
	count := len(s.calls[method])
	for s.paused[method] && r.Context().Err() == nil {
		s.mu.Unlock()
		time.Sleep(5 * time.Millisecond)
		s.mu.Lock()
	}
	outcome, acquireDelay, isFull := s.outcome, s.acquireDelay, s.isFull
	s.mu.Unlock()

	if method == "open-session" && isFull {
		http.Error(w, `{"status":429,"reason":"QUOTA_EXCEEDED"}`, http.StatusTooManyRequests)
		return
	}
	if method == "acquire" {
		time.Sleep(acquireDelay)
	}
	var reply any = map[string]any{
		"session": fmt.Sprint(count), "session_id": fmt.Sprint(count), "ttl_ms": ttl.Milliseconds(), "valid_ms": ttl.Milliseconds(),
		"outcome": outcome, "grant": struct{}{}, "released": true,
	}
	if body.Calls != nil {
		reply = map[string]any{"results": slices.Repeat([]any{map[string]any{"reply": reply}}, len(calls))}
	}
	_ = json.NewEncoder(w).Encode(reply)
}

func (s *stub) update(change func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	change()
}

func (s *stub) pause(method string) (resume func()) {
	s.update(func() { s.paused[method] = true })
	return func() { s.update(func() { s.paused[method] = false }) }
}

// sessions returns the distinct sessions of a method's calls, in ascending order.
func (s *stub) sessions(method string) []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	distinct := map[string]bool{}
	for _, call := range s.calls[method] {
		distinct[call.Session] = true
	}
	return slices.Sorted(maps.Keys(distinct))
}

// ids returns the distinct request ids of a method's calls, in ascending order.
func (s *stub) ids(method string) []uint64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	var ids []uint64
	for _, call := range s.calls[method] {
		ids = append(ids, call.RequestID)
	}
	slices.Sort(ids)
	return slices.Compact(ids)
}

func (s *stub) count(method string) int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.calls[method])
}

func await(t *testing.T, what string, condition func() bool) {
	t.Helper()
	for deadline := time.Now().Add(20 * time.Second); !condition(); time.Sleep(5 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatal("timed out waiting until", what)
		}
	}
}

// startAcquires starts callers with different locks. Its result waits for them, and joins their errors.
func startAcquires(ctx context.Context, client *Client, count int) func() error {
	results := make(chan error, count)
	for i := range count {
		go func() {
			results <- client.Do(ctx, fmt.Sprint("/ls/test/", i), func(context.Context, *Lock) error { return nil })
		}()
	}
	return func() (err error) {
		for range count {
			err = errors.Join(err, <-results)
		}
		return err
	}
}

func TestWindowAdmits64Acquires(t *testing.T) {
	t.Parallel()
	proxy, client := newStub(t, time.Minute)
	defer proxy.pause("cancel")()
	resume := proxy.pause("acquire")
	wait := startAcquires(context.Background(), client, 200)
	await(t, "the window is full", func() bool { return len(proxy.ids("acquire")) >= 64 })
	time.Sleep(500 * time.Millisecond)
	if count := len(proxy.ids("acquire")); count != 64 {
		t.Errorf("%d acquires are in transit", count)
	}
	if count := proxy.count("open-session"); count != 1 {
		t.Errorf("opened %d sessions while no acquire was answered", count)
	}
	resume()
	if err := wait(); err != nil {
		t.Fatal(err)
	}
}

func TestAbandonedAcquireKeepsItsPlaceUntilItsCancelIsAnswered(t *testing.T) {
	t.Parallel()
	proxy, client := newStub(t, time.Minute)
	resumeAcquires, resumeCancels := proxy.pause("acquire"), proxy.pause("cancel")
	ctx, cancel := context.WithCancel(context.Background())
	abandoned := startAcquires(ctx, client, 100)
	await(t, "the window is full", func() bool { return len(proxy.ids("acquire")) >= transitMax })
	cancel()
	_ = abandoned()

	wait := startAcquires(context.Background(), client, 100)
	time.Sleep(500 * time.Millisecond)
	if count := len(proxy.ids("acquire")); count != transitMax {
		t.Errorf("%d request ids may be gaps", count)
	}
	resumeAcquires()
	resumeCancels()
	if err := wait(); err != nil {
		t.Fatal(err)
	}
}

func TestAcquireThatIsNeverSentSkipsNoRequestID(t *testing.T) {
	t.Parallel()
	proxy, client := newStub(t, time.Minute)
	lock, err := client.Acquire(context.Background(), "/ls/test/held")
	if err != nil {
		t.Fatal(err)
	}
	// While the batcher is collecting, a call that joins stays in its list.
	setCollecting := func(isCollecting bool) {
		b := lock.claim.session.acquires
		b.mu.Lock()
		defer b.mu.Unlock()
		b.isCollecting = isCollecting
	}
	setCollecting(true)
	ctx, cancel := context.WithTimeout(context.Background(), 200*time.Millisecond)
	defer cancel()
	_ = startAcquires(ctx, client, 100)()
	setCollecting(false)
	if err := startAcquires(context.Background(), client, 1)(); err != nil {
		t.Fatal(err)
	}
	if ids := proxy.ids("acquire"); !slices.Equal(ids, []uint64{1, 2}) || proxy.count("cancel") > 0 {
		t.Errorf("got the request ids %v, and %d cancels", ids, proxy.count("cancel"))
	}
}

func TestRenewalNeedsNoMutexThatEveryAcquireTakes(t *testing.T) {
	t.Parallel()
	proxy, client := newStub(t, 3*time.Second)
	lock, err := client.Acquire(context.Background(), "/ls/test/held")
	if err != nil {
		t.Fatal(err)
	}
	s := lock.claim.session
	for _, mu := range []*sync.Mutex{&client.mu, &client.holds.mu, &s.mu, &s.window.mu, &s.acquires.mu, &s.releases.mu} {
		mu.Lock()
		defer mu.Unlock()
	}
	await(t, "the session is renewed repeatedly", func() bool { return proxy.count("keep-alive") >= 3 })
}
