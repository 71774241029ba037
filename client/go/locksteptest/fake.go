// Package locksteptest helps to test code that uses Lockstep. A [Fake] runs inside the test, and a [Server] runs the real
// binary. Both give the code an ordinary [lockstep.Client].
package locksteptest

import (
	"context"
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"path"
	"sync"
	"testing"

	"lockstep"
	"lockstep/internal/clock"
	"lockstep/internal/testhook"
)

// A Fake is an in-memory stand-in for a cluster, on a loopback port. It has locks, semaphores, leases, their time limits,
// and [lockstep.Client.Lead]. Watches, observers, partitions and token checks fail with [lockstep.ErrInvalid].
//
// Unlike a cluster, it keeps no queue: waiters are not counted, and are granted in any order. It ignores
// [lockstep.Config.TTL], and its sessions never expire.
//
// With testing/synctest, create the fake and its clients inside the bubble. They then connect in memory, so other
// processes cannot reach the fake.
type Fake struct {
	// Proxy is the address for [lockstep.Config] or LOCKSTEP_PROXY.
	Proxy string

	mu      sync.Mutex
	table   table
	clients []*lockstep.Client
}

// NewFake returns a fake whose locks are all free. It stops at the end of the test.
func NewFake(t testing.TB) *Fake {
	f := &Fake{table: table{clientIDs: map[string]string{}, ended: map[claimID]bool{}}}
	server := httptest.NewUnstartedServer(http.HandlerFunc(f.serve))
	if clock.IsInBubble() {
		server.Listener = newPipeListener(server.Listener)
	}
	server.Start()
	t.Cleanup(server.Close)
	f.Proxy = server.URL
	return f
}

// Config returns settings for this fake that ignore the environment.
func (f *Fake) Config() lockstep.Config {
	return lockstep.Config{Proxies: []string{f.Proxy}, IgnoreEnvironment: true}
}

// Client returns a new client with [Fake.Config], which is closed at the end of the test.
func (f *Fake) Client(t testing.TB) *lockstep.Client {
	t.Helper()
	client, err := lockstep.New(f.Config())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { client.Close() })
	f.mu.Lock()
	defer f.mu.Unlock()
	f.clients = append(f.clients, client)
	return client
}

// Hold makes a lock busy, until release is called or the test ends. It fails the test unless the lock is free.
func (f *Fake) Hold(t testing.TB, name string) (release func()) {
	t.Helper()
	lock, err := f.Client(t).Acquire(context.Background(), name, lockstep.Try())
	if err != nil {
		t.Fatal(err)
	}
	release = func() { _ = lock.Release(context.Background()) }
	t.Cleanup(release)
	return release
}

// Revoke ends all holds of a lock by force. The fences of a [Fake.Client] fail at once, and other clients notice at their
// next renewal. It fails the test if the lock is free.
func (f *Fake) Revoke(t testing.TB, name string) {
	t.Helper()
	f.mu.Lock()
	defer f.mu.Unlock()
	if !f.table.revoke(name) {
		t.Fatalf("%q has no holder to revoke", name)
	}
	for _, client := range f.clients {
		testhook.Revoke(client, name)
	}
}

func (f *Fake) serve(w http.ResponseWriter, r *http.Request) {
	if r.Method == http.MethodGet {
		return // A health check.
	}
	var body request
	if err := json.NewDecoder(r.Body).Decode(&body); err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}
	f.mu.Lock()
	reply := f.table.apply(path.Base(r.URL.Path), body)
	f.mu.Unlock()
	if refusal, isRefused := reply.(lockstep.ServerError); isRefused {
		w.WriteHeader(refusal.Status)
	}
	_ = json.NewEncoder(w).Encode(reply)
}
