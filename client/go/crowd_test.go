// Tests of a client with more callers than its window admits, against a real server.

package lockstep_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"path"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"lockstep"
	"lockstep/locksteptest"
)

// A distantProxy delays acquires, which keeps the window full and reorders them. It counts some responses.
type distantProxy struct {
	config                         lockstep.Config
	opened, refused, closed, stale atomic.Int32
}

func newDistantProxy(t *testing.T, server *locksteptest.Server) *distantProxy {
	d := &distantProxy{}
	proxy := httputil.NewSingleHostReverseProxy(must(url.Parse(server.Proxy)))
	proxy.ErrorLog = log.New(io.Discard, "", 0)
	proxy.ModifyResponse = func(response *http.Response) error {
		switch fmt.Sprint(path.Base(response.Request.URL.Path), " ", response.StatusCode) {
		case "open-session 200":
			d.opened.Add(1)
		case "open-session 429":
			d.refused.Add(1)
		case "close-session 200":
			d.closed.Add(1)
		}
		return nil
	}
	front := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if strings.HasPrefix(r.URL.Path, "/v1/acquire") {
			time.Sleep(20*time.Millisecond + rand.N(40*time.Millisecond))
		}
		proxy.ServeHTTP(w, r)
	}))
	t.Cleanup(front.Close)
	d.config = lockstep.Config{Proxies: []string{front.URL}, Listener: lockstep.Listener{OnRetry: func(_ string, err error) {
		if response := new(lockstep.ServerError); errors.As(err, &response) && response.Reason == "STALE_REQUEST" {
			d.stale.Add(1)
		}
	}}}
	return d
}

// keepBusy has 600 callers repeat a call on their own locks, until isDone returns true.
func keepBusy(t *testing.T, call func(name string) error, isDone func() bool) {
	t.Helper()
	var mustStop atomic.Bool
	defer mustStop.Store(true)
	var results []<-chan error
	for i := range 600 {
		results = append(results, start(func() (err error) {
			for err == nil && !mustStop.Load() {
				err = call(fmt.Sprint("/ls/test/crowd/", i))
			}
			return err
		}))
	}
	eventually(t, "the callers have done enough", isDone)
	mustStop.Store(true)
	for _, result := range results {
		expect(t, receive(t, result), nil)
	}
}

func doNothing(context.Context, *lockstep.Lock) error { return nil }

func TestCrowdHandsAFullSessionQuotaBack(t *testing.T) {
	server, directory := locksteptest.New(t), t.TempDir()
	expect(t, os.WriteFile(directory+"/policy.toml", []byte(`principals.anonymous = { cluster_admin = true, max_sessions = 2 }
		namespaces.test.lock = ["anonymous"]`), 0o600), nil)
	must(command(directory, "policy apply policy.toml --endpoints "+server.Endpoints).Output())
	proxy := newDistantProxy(t, server)
	var retries atomic.Int32
	proxy.config.Listener.OnRetry = func(operation string, _ error) {
		if operation == "open-session" {
			retries.Add(1)
		}
	}
	client := open(t, proxy.config)
	keepBusy(t, func(name string) error { return client.Do(background, name, doNothing) }, func() bool { return proxy.closed.Load() > 0 })
	expect(t, errorOf(server.Client(t).Acquire(background, "/ls/test/other", lockstep.Try())), nil)
	if proxy.opened.Load() != 2 || proxy.refused.Load() == 0 || retries.Load() > 0 {
		t.Errorf("opened %d sessions, with %d refusals and %d retries", proxy.opened.Load(), proxy.refused.Load(), retries.Load())
	}
}

func TestCancelsThatRaceWithTheWindowLeakNothing(t *testing.T) {
	server := locksteptest.New(t)
	proxy := newDistantProxy(t, server)
	client := open(t, proxy.config)
	var cancels, grants atomic.Int32
	defer func() {
		t.Logf("%d cancels, %d grants, %d sessions", cancels.Load(), grants.Load(), proxy.opened.Load())
	}()
	keepBusy(t, func(name string) error {
		timeout := time.Minute
		if rand.N(4) == 0 {
			timeout = rand.N(500 * time.Millisecond)
		}
		ctx, cancel := context.WithTimeout(background, timeout)
		defer cancel()
		err := client.Do(ctx, name, doNothing)
		if timeout < time.Minute && errors.Is(err, context.DeadlineExceeded) {
			cancels.Add(1)
			return nil
		}
		grants.Add(1)
		return err
	}, func() bool { return cancels.Load() > 200 && grants.Load() > 600 && proxy.opened.Load() > 1 })

	eventually(t, "the client has no reservation", func() bool { return client.ReservationCount() == 0 })
	for batch, err := range server.Client(t).WatchPrefix(background, "/ls/test") {
		if err != nil || len(batch.Changes) > 0 {
			t.Errorf("got %v, and the holds %v", err, batch.Changes)
		}
		break
	}
	if count := proxy.stale.Load(); count > 0 {
		t.Errorf("%d acquires got STALE_REQUEST", count)
	}
}
