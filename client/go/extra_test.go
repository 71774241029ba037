// Tests of the extra sessions of a busy namespace.

package lockstep

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"
)

// crowd keeps more callers busy than four windows admit, until stop is called or the test ends. No caller may fail.
func crowd(t *testing.T, proxy *stub, client *Client) (stop func()) {
	proxy.update(func() { proxy.acquireDelay = 40 * time.Millisecond })
	ctx, cancel := context.WithCancel(context.Background())
	var callers sync.WaitGroup
	for i := range 600 {
		callers.Add(1)
		go func() {
			defer callers.Done()
			for ctx.Err() == nil {
				err := client.Do(context.Background(), fmt.Sprint("/ls/test/", i), func(context.Context, *Lock) error { return nil })
				if err != nil {
					t.Error(err)
					return
				}
			}
		}()
	}
	stop = func() {
		cancel()
		callers.Wait()
	}
	t.Cleanup(stop)
	return stop
}

// awaitExtras returns a namespace and its extra sessions, once three of them take acquires.
func awaitExtras(t *testing.T, client *Client) (n *namespace, extras []*session) {
	t.Helper()
	await(t, "there are three extra sessions", func() bool {
		client.mu.Lock()
		defer client.mu.Unlock()
		if n = client.namespaces["test"]; n != nil {
			extras = slices.DeleteFunc(slices.Clone(n.sessions), func(s *session) bool { return !s.isExtra || s.isDraining })
		}
		return len(extras) == 3
	})
	return n, extras
}

// holdIn acquires a lock in a given session, while the client has no other caller.
func holdIn(client *Client, s *session, options ...Option) (*Lock, error) {
	once := func(ctx context.Context, _ string, r *request) (*Lock, error) {
		if err := s.err(); err != nil {
			return nil, err
		}
		if err := client.reserveIn(ctx, s); err != nil {
			return nil, err
		}
		return s.acquire(ctx, r)
	}
	return client.acquire(context.Background(), "/ls/test/held", newSettings(options), once)
}

func TestCrowdingNeedsAnswersWithoutALongPause(t *testing.T) {
	for kind, test := range map[string]struct {
		answersMS []int64
		want      bool
	}{
		"brief":        {[]int64{0, 100, 200, 249}, false},
		"lasting":      {[]int64{0, 100, 200, 250}, true},
		"just grown":   {[]int64{0, 200, 250, 400}, false},
		"outage":       {[]int64{0, 100, 5000, 5100}, false},
		"after outage": {[]int64{0, 5000, 5200, 5300}, true},
	} {
		var c crowding
		start, got := time.Now(), false
		for _, ms := range test.answersMS {
			got = c.onAnswer(start.Add(millis(ms)))
		}
		if got != test.want {
			t.Errorf("%s: got %v, want %v", kind, got, test.want)
		}
	}
}

func TestCrowdGetsThreeExtraSessionsWhichALoneCallerDoesNotUse(t *testing.T) {
	proxy, client := newStub(t, time.Minute)
	stop := crowd(t, proxy, client)
	awaitExtras(t, client)
	time.Sleep(4 * crowdedMin)
	stop()
	if opened, used := proxy.count("open-session"), proxy.sessions("acquire"); opened != 4 || len(used) != 4 {
		t.Errorf("opened %d sessions, and used %v", opened, used)
	}
	if lock, err := client.Acquire(context.Background(), "/ls/test/alone"); err != nil || lock.Session() != "1" {
		t.Errorf("got %v, want a lock of the first session", err)
	}
	if err := client.Close(); err != nil || len(proxy.sessions("close-session")) != 4 {
		t.Errorf("got %v, and closed the sessions %v", err, proxy.sessions("close-session"))
	}
}

func TestCallersDoNotWaitForAnExtraSessionButACloseDoes(t *testing.T) {
	proxy, client := newStub(t, time.Minute)
	if err := startAcquires(context.Background(), client, 1)(); err != nil {
		t.Fatal(err)
	}
	resume := proxy.pause("open-session")
	stop := crowd(t, proxy, client)
	await(t, "an extra session is being opened", func() bool { return proxy.count("open-session") > 1 })
	stop()
	closed := make(chan error)
	go func() { closed <- client.Close() }()
	await(t, "the first session is closed", func() bool { return proxy.count("close-session") > 0 })
	resume()
	if err := <-closed; err != nil || proxy.count("close-session") < 2 {
		t.Errorf("got %v, and closed only the sessions %v", err, proxy.sessions("close-session"))
	}
}

func TestUnusedExtraSessionEndsWithItsTermOrItsLastHold(t *testing.T) {
	t.Parallel()
	proxy, client := newStub(t, 3*time.Second)
	stop := crowd(t, proxy, client)
	_, extras := awaitExtras(t, client)
	stop()
	lock, err := holdIn(client, extras[0])
	if err != nil {
		t.Fatal(err)
	}
	await(t, "two sessions are closed", func() bool { return len(proxy.sessions("close-session")) == 2 })
	if slices.Contains(proxy.sessions("close-session"), lock.Session()) || proxy.count("open-session") != 4 {
		t.Errorf("closed %v of %d sessions", proxy.sessions("close-session"), proxy.count("open-session"))
	}
	if err := lock.Release(context.Background()); err != nil {
		t.Error(err)
	}
	await(t, "the third is closed", func() bool { return slices.Contains(proxy.sessions("close-session"), lock.Session()) })
}

func TestSuccessorOpensBeforeItsPredecessorCloses(t *testing.T) {
	proxy, client := newStub(t, time.Minute)
	stop := crowd(t, proxy, client)
	n, extras := awaitExtras(t, client)
	stop()
	resume := proxy.pause("open-session")
	client.mu.Lock()
	extras[0].admittedAt = time.Now().Add(time.Minute)
	client.mu.Unlock()
	client.endTerm(n, extras[0])
	await(t, "the successor is being opened", func() bool { return proxy.count("open-session") == 5 })
	if err := extras[0].err(); err != nil {
		t.Errorf("the predecessor has ended: %v", err)
	}
	resume()
	await(t, "the predecessor is closed", func() bool { return slices.Equal(proxy.sessions("close-session"), []string{extras[0].id}) })
}

func TestLongHoldsDoNotPileUpDrainingSessions(t *testing.T) {
	proxy, client := newStub(t, time.Minute)
	crowd(t, proxy, client)
	for range 2 {
		n, extras := awaitExtras(t, client)
		for _, s := range extras {
			client.mu.Lock()
			s.claims++
			client.mu.Unlock()
			client.endTerm(n, s)
		}
	}
	time.Sleep(4 * crowdedMin)
	if count := proxy.count("open-session"); count != 1+6 {
		t.Errorf("opened %d sessions", count)
	}
}

func TestRefusalOfAnySessionDrainsAllExtraSessions(t *testing.T) {
	for kind, open := range map[string]func(context.Context, *Client) error{
		"first": func(ctx context.Context, client *Client) error {
			_, err := client.Acquire(ctx, "/ls/other/a", Try())
			return err
		},
		"private": func(ctx context.Context, client *Client) error {
			_, _, err := client.openPrivateSession(ctx, "other")
			return err
		},
	} {
		t.Run(kind, func(t *testing.T) {
			proxy, client := newStub(t, time.Minute)
			crowd(t, proxy, client)
			_, extras := awaitExtras(t, client)
			proxy.update(func() { proxy.isFull = true })
			ctx, cancel := context.WithTimeout(context.Background(), time.Second)
			defer cancel()
			if err := open(ctx, client); !errors.Is(err, ErrUnavailable) {
				t.Fatalf("got %v, want a refusal", err)
			}
			proxy.update(func() { proxy.isFull = false })
			client.mu.Lock()
			if slices.ContainsFunc(extras, func(s *session) bool { return !s.isDraining }) {
				t.Error("an extra session still takes acquires")
			}
			client.mu.Unlock()
			await(t, "the extra sessions are closed", func() bool { return len(proxy.sessions("close-session")) == 3 })
			opened := proxy.count("open-session")
			time.Sleep(4 * crowdedMin)
			if proxy.count("open-session") != opened {
				t.Error("opened a session during the pause")
			}
			client.mu.Lock()
			client.extrasPausedUntil = client.extrasPausedUntil.Add(-time.Minute)
			client.mu.Unlock()
			awaitExtras(t, client)
		})
	}
}

func TestLastAcquireOfADrainingSessionKeepsItsError(t *testing.T) {
	proxy, client := newStub(t, time.Minute)
	s, err := client.openSession(context.Background(), &request{name: "test"})
	if err != nil {
		t.Fatal(err)
	}
	s.isDraining = true
	proxy.update(func() { proxy.outcome = "OUTCOME_TIMED_OUT" })
	if _, err := holdIn(client, s, Try()); !errors.Is(err, ErrBusy) || s.err() == nil {
		t.Errorf("got %v, want ErrBusy and the end of the session", err)
	}
}

func TestNamespaceAdmits256AcquiresInAll(t *testing.T) {
	n := &namespace{}
	for i := range 5 {
		n.sessions = append(n.sessions, &session{lifetime: newLifetime(context.Background(), nil), window: newWindow(nil), isExtra: i > 0})
	}
	count := 0
	for s, _ := n.admit(); s != nil; s, _ = n.admit() {
		count++
		n.sessions[1].isDraining = count >= 100
	}
	if count != 256 {
		t.Errorf("admitted %d acquires", count)
	}
}
