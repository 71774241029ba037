// Tests of the calls that join a batch, and of the replies in one.

package lockstep

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"path"
	"testing"
	"time"
)

// stubSession returns a session of a proxy that passes each acquire and batch to a handler.
func stubSession(t *testing.T, handler http.HandlerFunc) *session {
	proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if path.Base(r.URL.Path) == "open-session" {
			fmt.Fprint(w, `{"session":"secret","ttl_ms":60000,"valid_ms":60000}`)
		} else {
			handler(w, r)
		}
	}))
	t.Cleanup(proxy.Close)
	client, err := New(Config{Proxies: []string{proxy.URL}, IgnoreEnvironment: true})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { client.Close() })
	s, err := client.openSession(context.Background(), &request{name: "test"})
	if err != nil {
		t.Fatal(err)
	}
	return s
}

func TestContendedAcquireJoinsABatchOnlyIfItCannotWaitForTheOthers(t *testing.T) {
	exclusive := func(*settings) {}
	for kind, test := range map[string]struct {
		pending []Option
		next    Option
		joins   bool
	}{
		"readers":               {[]Option{Shared(), Shared()}, Shared(), true},
		"reader after a writer": {[]Option{Shared(), exclusive, Shared()}, Shared(), false},
		"writer after a reader": {[]Option{Shared()}, exclusive, false},
		"writers":               {[]Option{exclusive}, exclusive, false},
		"permits":               {[]Option{Semaphore(9)}, Semaphore(9), false},
		"try after a writer":    {[]Option{exclusive}, Try(), true},
	} {
		t.Run(kind, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
			defer cancel()
			arrived := make(chan struct{}, len(test.pending)+1)
			s := stubSession(t, func(http.ResponseWriter, *http.Request) {
				arrived <- struct{}{}
				<-ctx.Done()
			})
			// While the batcher is collecting, a call that joins stays in its list.
			joins := func(option Option) bool {
				go (&claim{session: s, place: place{window: s.window}}).request(ctx, newSettings([]Option{option}).request("/ls/test/a"))
				for ctx.Err() == nil {
					select {
					case <-arrived:
						return false
					case <-time.After(time.Millisecond):
					}
					s.acquires.mu.Lock()
					hasJoined := len(s.acquires.unsent) > 0
					s.acquires.unsent = nil
					s.acquires.mu.Unlock()
					if hasJoined {
						return true
					}
				}
				t.Fatal("the acquire was neither sent nor collected")
				return false
			}
			s.acquires.isCollecting = true
			for _, option := range test.pending {
				joins(option)
			}
			if got := joins(test.next); got != test.joins {
				t.Errorf("joins a batch: got %v, want %v", got, test.joins)
			}
		})
	}
}

func TestReplyInABatchMustHaveTheResultOfItsMethod(t *testing.T) {
	for _, test := range []struct {
		method method
		result string
		want   error
	}{
		{methodAcquire, `{"reply":{"outcome":"OUTCOME_QUEUED"}}`, nil},
		{methodAcquire, `{"reply":{"released":true}}`, errNotProxy},
		{methodRelease, `{"reply":{"released":false}}`, nil},
		{methodRelease, `{"reply":{}}`, errNotProxy},
	} {
		call := &batchedCall{}
		if err := json.Unmarshal([]byte(test.result), &call.batchResult); err != nil {
			t.Fatal(err)
		}
		if err := call.copyReply(&request{method: test.method}); err != test.want {
			t.Errorf("%s, %s: got %v, want %v", test.method.name, test.result, err, test.want)
		}
	}
}
