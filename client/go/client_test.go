// Tests of the Go API against a real server. The conformance suite covers the rules that all clients share.

package lockstep_test

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"lockstep"
	"lockstep/locksteptest"
)

var (
	background = context.Background()
	// server is shared by the examples, and by the tests that do not freeze it.
	server *locksteptest.Server
)

func TestMain(m *testing.M) {
	if os.Getenv(burstVariable) != "" {
		runBurst()
		return
	}
	var err error
	if server, err = locksteptest.Start(); err != nil {
		log.Fatal(err)
	}
	defer server.Close()
	for _, name := range []string{"TLS_CA", "TLS_CERT", "TLS_KEY", "TOKEN_FILE", "AUTH_TOKEN", "CLUSTER_ID"} {
		os.Unsetenv("LOCKSTEP_" + name)
	}
	os.Setenv("LOCKSTEP_PROXY", server.Proxy)
	m.Run()
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// setUp makes a test parallel, and returns a client and a lock name for it.
func setUp(t *testing.T) (*lockstep.Client, string) {
	t.Parallel()
	return server.Client(t), "/ls/test/" + t.Name()
}

// expect fails the test unless err matches every target. A nil target means success.
func expect(t *testing.T, err error, targets ...error) {
	t.Helper()
	for _, target := range targets {
		if !errors.Is(err, target) {
			t.Fatalf("got error %v, want %v", err, target)
		}
	}
}

func errorOf[T any](_ T, err error) error { return err }

func receive[T any](t *testing.T, channel <-chan T) T {
	t.Helper()
	select {
	case value := <-channel:
		return value
	case <-time.After(20 * time.Second):
		t.Fatal("timed out")
		panic("unreachable")
	}
}

func eventually(t *testing.T, what string, condition func() bool) {
	t.Helper()
	for deadline := time.Now().Add(20 * time.Second); !condition(); time.Sleep(20 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatal("timed out waiting until", what)
		}
	}
}

func start(call func() error) <-chan error {
	result := make(chan error, 1)
	go func() { result <- call() }()
	return result
}

func TestGoroutinesOfOneClientExcludeEachOther(t *testing.T) {
	client, name := setUp(t)
	var inside sync.Mutex
	var highest uint64
	var results []<-chan error
	// More than the 64 request ids that the cluster accepts out of order.
	for range 100 {
		results = append(results, start(func() error {
			return client.Do(background, name, func(_ context.Context, lock *lockstep.Lock) error {
				if !inside.TryLock() {
					return errors.New("two holders")
				}
				defer inside.Unlock()
				fence, err := lock.Fence()
				if err != nil || fence <= highest {
					return fmt.Errorf("fence %d after %d: %v", fence, highest, err)
				}
				highest = fence
				time.Sleep(time.Millisecond)
				return nil
			})
		}))
	}
	for _, result := range results {
		expect(t, receive(t, result), nil)
	}
}

func TestDoReleasesAfterAnErrorOrAPanic(t *testing.T) {
	client, name := setUp(t)
	failure := errors.New("failure")
	expect(t, client.Do(background, name, func(context.Context, *lockstep.Lock) error { return failure }), failure)
	func() {
		defer func() { recover() }()
		client.Do(background, name, func(context.Context, *lockstep.Lock) error { panic(failure) })
	}()
	server.WaitFor(t, name, 0, 0)
}

func TestDoReportsALossThatTheWorkIgnored(t *testing.T) {
	client, name := setUp(t)
	expect(t, client.Do(background, name, func(ctx context.Context, lock *lockstep.Lock) error {
		receive(t, ctx.Done())
		expect(t, context.Cause(ctx), lockstep.ErrLost)
		expect(t, errorOf(lock.Fence()), lockstep.ErrLost)
		return nil
	}, lockstep.MaxHold(time.Second)), lockstep.ErrLost)
}

func TestReleaseIsFinalAndNeedsNoLiveContext(t *testing.T) {
	client, name := setUp(t)
	ctx, cancel := context.WithCancel(background)
	lock := must(client.Acquire(ctx, name))
	cancel()
	expect(t, lock.Err(), nil)
	lock.Release(ctx)
	expect(t, errorOf(lock.Fence()), lockstep.ErrReleased)
	expect(t, context.Cause(lock.Context()), lockstep.ErrReleased)
	server.WaitFor(t, name, 0, 0)
	expect(t, lock.Release(background), nil)
}

func TestCancelledAcquireLeavesTheQueue(t *testing.T) {
	client, name := setUp(t)
	must(client.Acquire(background, name))
	ctx, cancel := context.WithCancelCause(background)
	lock := start(func() error { return errorOf(client.Acquire(ctx, name)) })
	lease := start(func() error { return errorOf(client.AcquireLease(ctx, name, time.Hour)) })
	server.WaitFor(t, name, 1, 2)
	cause := errors.New("cause")
	cancel(cause)
	expect(t, receive(t, lock), context.Canceled, cause)
	expect(t, receive(t, lease), context.Canceled, cause)
	server.WaitFor(t, name, 1, 0)
}

func TestCloseEndsEverythingButLeases(t *testing.T) {
	client, name := setUp(t)
	lock := must(client.Acquire(background, name, lockstep.Shared()))
	lease := must(client.AcquireLease(background, name, time.Minute, lockstep.Shared()))
	results := []<-chan error{
		start(func() error { return errorOf(client.Acquire(background, name)) }),
		start(func() error { return errorOf(client.AcquireLease(background, name, time.Hour)) }),
		start(func() (last error) {
			for _, last = range client.Observe(background, name) {
			}
			return last
		}),
	}
	server.WaitFor(t, name, 2, 2)
	expect(t, client.Close(), nil)
	for _, result := range results {
		expect(t, receive(t, result), lockstep.ErrClosed)
	}
	expect(t, lock.Err(), lockstep.ErrLost, lockstep.ErrClosed)
	expect(t, lease.Err(), nil)
	expect(t, errorOf(client.Acquire(background, name)), lockstep.ErrClosed)
	server.WaitFor(t, name, 1, 0)
}

func TestLeaseReportsItsEnd(t *testing.T) {
	client, name := setUp(t)
	lease := must(client.AcquireLease(background, name, time.Minute))
	if strings.Contains(fmt.Sprintf("%v %+v %#v", lease, lease, lease), lease.Key()) {
		t.Error("printing a lease reveals its key")
	}
	resumed := must(client.ResumeLease(background, name, lease.Key()))
	server.RequestRevoke(t, name)
	expect(t, lease.Renew(background, time.Minute), nil)
	receive(t, lease.ReleaseRequested())
	server.Revoke(t, name)
	expect(t, lease.Renew(background, time.Minute), lockstep.ErrLost)
	expect(t, errorOf(lease.Fence()), lockstep.ErrLost)
	expect(t, resumed.Release(background), lockstep.ErrLost)
	expect(t, errorOf(client.ResumeLease(background, name, lease.Key())), lockstep.ErrLost)
}

func TestLeaderCampaignsAgainAndCleansUpUnderItsLock(t *testing.T) {
	client, name := setUp(t)
	ctx, cancel := context.WithCancel(background)
	defer cancel()
	terms := make(chan error)
	result := start(func() error {
		return client.Lead(ctx, name, "a", func(ctx context.Context, lock *lockstep.Lock) error {
			terms <- nil
			<-ctx.Done()
			terms <- context.Cause(ctx)
			terms <- lock.Err()
			return ctx.Err()
		})
	})
	for _, term := range []struct {
		end            func()
		cause, lockErr error
	}{
		{func() { server.Revoke(t, name) }, lockstep.ErrLost, lockstep.ErrLost},
		{func() { server.RequestRevoke(t, name) }, lockstep.ErrReleaseRequested, nil},
		{cancel, context.Canceled, nil},
	} {
		receive(t, terms)
		term.end()
		expect(t, receive(t, terms), term.cause)
		expect(t, receive(t, terms), term.lockErr)
	}
	expect(t, receive(t, result), nil)
	server.WaitFor(t, name, 0, 0)

	failure := errors.New("failure")
	expect(t, client.Lead(background, name, "a", func(context.Context, *lockstep.Lock) error { return failure }), failure)
}

func TestErrorsOmitMisplacedSecrets(t *testing.T) {
	for _, config := range []lockstep.Config{
		{TokenFile: "hunter2"},
		{CAFile: "hunter2"},
		{CertFile: "go.mod", KeyFile: "hunter2"},
		{Proxies: []string{"grpc://user:hunter2@a:1"}},
		{Proxies: []string{"http://user:hunter2@a:1"}, Token: "token"},
		{Proxies: []string{"http://a:1?token=hunter2"}, TLS: &tls.Config{}},
		{Proxies: strings.Split("https://user:hunter2,3@a:1", ",")},
	} {
		if _, err := lockstep.New(config); !errors.Is(err, lockstep.ErrInvalid) || strings.Contains(err.Error(), "hunter2") {
			t.Errorf("got %v, want ErrInvalid without the secret", err)
		}
	}
}

func TestUnreadableFileNamesItsSetting(t *testing.T) {
	for setting, config := range map[string]lockstep.Config{
		"LOCKSTEP_TOKEN_FILE": {TokenFile: "hunter2"},
		"LOCKSTEP_TLS_CA":     {CAFile: "hunter2"},
		"LOCKSTEP_TLS_CERT":   {CertFile: "hunter2", KeyFile: "go.mod"},
		"LOCKSTEP_TLS_KEY":    {CertFile: "go.mod", KeyFile: "hunter2"},
	} {
		_, err := lockstep.New(config)
		if err == nil || !strings.Contains(err.Error(), setting) || !strings.Contains(err.Error(), "takes the path") {
			t.Errorf("got %v, want an error that says that %s takes a path", err, setting)
		}
	}
}

func TestInvalidArgumentsStateWhatIsValid(t *testing.T) {
	client, name := setUp(t)
	create := func(config lockstep.Config) error { return errorOf(lockstep.New(config)) }
	for hint, err := range map[string]error{
		"/ls/NAMESPACE/PATH":  errorOf(client.Acquire(background, "job")),
		"UTF-8":               errorOf(client.Acquire(background, name+"\xff")),
		"(INVALID)":           errorOf(client.Acquire(background, name+"//a")),
		"between 1 and 65535": errorOf(client.Acquire(background, name, lockstep.Semaphore(0))),
		"between 1s and 24h":  errorOf(client.AcquireLease(background, name, 30)),
		"at least one":        errorOf(client.AcquireAll(background, nil)),
		"a single lock":       errorOf(client.AcquireAll(background, []string{name, name + "2"}, lockstep.MinHold(time.Hour))),
		"not in this set":     errorOf(must(client.AcquireAll(background, []string{name + "/set"})).FenceOf(name)),
		"between 0 and 1024":  must(client.Acquire(background, name+"/lock")).SetValue(background, strings.Repeat("a", 1025)),
		"cannot change":       must(client.AcquireLease(background, name+"/lease", time.Minute)).SetValue(background, "a"),
		"must be positive":    create(lockstep.Config{CallTimeout: -1}),
		"between 1s and 1m":   create(lockstep.Config{TTL: 10}),
		"https://HOST:PORT":   create(lockstep.Config{Proxies: []string{"grpc://a:1"}}),
		`token to "a:1"`:      create(lockstep.Config{Proxies: []string{"a:1"}, Token: "secret"}),
		"is plaintext":        create(lockstep.Config{TLS: &tls.Config{}, Proxies: []string{"http://a:1"}}),
		"cannot read the CA":  create(lockstep.Config{CAFile: "missing"}),
	} {
		if !errors.Is(err, lockstep.ErrInvalid) || !strings.Contains(err.Error(), hint) {
			t.Errorf("got %v, want ErrInvalid with %q", err, hint)
		}
	}
}
