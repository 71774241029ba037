// Tests of the calls with which a client ends a session that has passed its deadline.

package lockstep_test

import (
	"context"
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
	"lockstep/locksteptest"
)

// A failingBalancer stands before a fake, whose sessions never expire, as during an outage.
type failingBalancer struct {
	client *lockstep.Client
	// isDown fails every call except those that end a session.
	isDown atomic.Bool
	// endings receives the methods of those calls.
	endings chan string
	// expiryRetries counts the listener's retries of expire-session.
	expiryRetries atomic.Int32
}

// startBalancer answers the first attempts of expire-session with the given responses.
func startBalancer(t *testing.T, responses ...http.HandlerFunc) *failingBalancer {
	t.Parallel()
	b := &failingBalancer{endings: make(chan string, 1000)}
	fake := locksteptest.NewFake(t)
	proxy := httputil.NewSingleHostReverseProxy(must(url.Parse(fake.Proxy)))
	var expiries atomic.Int32
	listener := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		handler := proxy.ServeHTTP
		switch method := path.Base(r.URL.Path); {
		case method == "open-session":
			handler = func(w http.ResponseWriter, r *http.Request) {
				reply := httptest.NewRecorder()
				proxy.ServeHTTP(reply, r)
				respond(http.StatusOK, strings.ReplaceAll(reply.Body.String(), "10000", "2000"))(w, r) // A shorter TTL.
			}
		case method == "expire-session":
			b.endings <- method
			if attempt := int(expiries.Add(1)); attempt <= len(responses) {
				handler = responses[attempt-1]
			}
		case method == "close-session":
			b.endings <- method
		case b.isDown.Load():
			handler = respond(http.StatusBadGateway, "")
		}
		handler(w, r)
	}))
	t.Cleanup(listener.Close)
	config := fake.Config()
	config.Proxies = []string{listener.URL}
	config.Listener.OnRetry = func(method string, _ error) {
		if method == "expire-session" {
			b.expiryRetries.Add(1)
		}
	}
	b.client = open(t, config)
	return b
}

func respond(status int, body string) http.HandlerFunc {
	return func(w http.ResponseWriter, _ *http.Request) {
		w.WriteHeader(status)
		w.Write([]byte(body))
	}
}

func (b *failingBalancer) expectEnding(t *testing.T, expiries, retries int) {
	t.Helper()
	for range expiries {
		if method := receive(t, b.endings); method != "expire-session" {
			t.Fatalf("got %s, want expire-session", method)
		}
	}
	if method := receive(t, b.endings); method != "close-session" {
		t.Fatalf("got %s, want close-session", method)
	}
	if count := int(b.expiryRetries.Load()); count != retries {
		t.Errorf("got %d retries, want %d", count, retries)
	}
}

func TestLostSessionIsExpiredAndThenClosed(t *testing.T) {
	t.Parallel()
	for kind, test := range map[string]struct {
		responses []http.HandlerFunc
		retries   int
	}{
		"accepted":     {},
		"outage":       {[]http.HandlerFunc{respond(502, ""), respond(503, `{"status":503,"reason":"NO_LEADER"}`)}, 2},
		"unsupported":  {[]http.HandlerFunc{respond(404, `{"status":404,"reason":"UNSUPPORTED"}`)}, 0},
		"unknown path": {[]http.HandlerFunc{respond(404, "not found")}, 0},
		"default page": {[]http.HandlerFunc{respond(200, "<html>")}, 0},
	} {
		t.Run(kind, func(t *testing.T) {
			b := startBalancer(t, test.responses...)
			const name = "/ls/test/lost"
			expect(t, must(b.client.Acquire(background, name, lockstep.LockDelay(time.Minute))).Release(background), nil)
			lock := must(b.client.Acquire(background, name))
			b.isDown.Store(true)
			b.expectEnding(t, 1+test.retries, test.retries)
			expect(t, lock.Err(), lockstep.ErrLost)
		})
	}
}

func TestLostSessionIsOnlyClosedIfAnExpiryCouldStartALockDelay(t *testing.T) {
	t.Parallel()
	const name = "/ls/test/delayed"
	t.Run("release", func(t *testing.T) {
		b := startBalancer(t)
		lock := must(b.client.Acquire(background, name, lockstep.LockDelay(time.Minute)))
		b.isDown.Store(true)
		go lock.Release(background)
		b.expectEnding(t, 0, 0)
	})
	t.Run("acquire", func(t *testing.T) {
		b := startBalancer(t)
		must(b.client.Acquire(background, name))
		b.isDown.Store(true)
		go b.client.Acquire(background, name, lockstep.LockDelay(time.Minute))
		b.expectEnding(t, 0, 0)
	})
}

func TestSessionThatIsLostAfterACloseIsOnlyClosed(t *testing.T) {
	b := startBalancer(t)
	b.client.Do(background, "/ls/test/closed", func(context.Context, *lockstep.Lock) error {
		b.isDown.Store(true)
		b.client.Close()
		select {
		case method := <-b.endings:
			t.Fatalf("got %s while the block was running", method)
		case <-time.After(time.Second):
		}
		return nil
	})
	b.expectEnding(t, 0, 0)
}

func TestSessionThatIsClosedAfterALossIsExpired(t *testing.T) {
	b := startBalancer(t, respond(502, ""))
	b.client.Do(background, "/ls/test/lost", func(ctx context.Context, _ *lockstep.Lock) error {
		b.isDown.Store(true)
		<-ctx.Done()
		return nil
	})
	b.client.Close()
	b.expectEnding(t, 2, 1)
}
