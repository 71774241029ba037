// Tests of lock sets: what ends all their fences, and what a check costs.

package lockstep_test

import (
	"context"
	"fmt"
	"regexp"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"lockstep"
)

// acquirePair returns a set whose two locks have different sessions. It has already given out a fence.
func acquirePair(t *testing.T, client *lockstep.Client, options ...lockstep.Option) (set *lockstep.LockSet, first, last *lockstep.Lock) {
	set = must(client.AcquireAll(background, []string{"/ls/a/" + t.Name(), "/ls/b/" + t.Name()}, options...))
	t.Cleanup(func() { set.Release(background) })
	locks := set.Locks()
	for _, lock := range locks {
		if fence := must(set.FenceOf(lock.Name())); fence != must(lock.Fence()) {
			t.Fatalf("got the fence %d of another lock", fence)
		}
	}
	return set, locks[0], locks[1]
}

func TestWorkOnOneLockOfASetChecksNoOther(t *testing.T) {
	t.Parallel()
	client := open(t, lockstep.Config{TTL: time.Minute})
	for kind, call := range map[string]func(*lockstep.LockSet, *lockstep.Lock) error{
		"fence":   func(set *lockstep.LockSet, lock *lockstep.Lock) error { return errorOf(set.FenceOf(lock.Name())) },
		"release": func(_ *lockstep.LockSet, lock *lockstep.Lock) error { return lock.Release(background) },
	} {
		t.Run(kind, func(t *testing.T) {
			set, first, last := acquirePair(t, client, lockstep.LockDelay(time.Minute))
			defer client.BlockHold(last.Name())()
			expect(t, receive(t, start(func() error { return call(set, first) })), nil)
		})
	}
}

func TestAcquireOfASetChecksEarlierLocksOnlyAtItsEnd(t *testing.T) {
	_, name := setUp(t)
	names := []string{name + "/1", name + "/2", name + "/3"}
	granted, proceed := make(chan string), make(chan struct{})
	defer close(proceed)
	client := open(t, lockstep.Config{Listener: lockstep.Listener{OnAcquire: func(name string, _ time.Duration, _ error) {
		if name != names[0] {
			granted <- name
			<-proceed
		}
	}}})
	result := start(func() error { return errorOf(client.AcquireAll(background, names)) })
	receive(t, granted)
	unblock := sync.OnceFunc(client.BlockHold(names[0]))
	defer unblock()
	proceed <- struct{}{}
	receive(t, granted)
	unblock()
	proceed <- struct{}{}
	expect(t, receive(t, result), nil)
}

func TestEndOfOneLockFailsEveryFenceOfItsSetAtOnce(t *testing.T) {
	t.Parallel()
	for kind, test := range map[string]struct {
		end  func(*testing.T, *lockstep.Client, *lockstep.Lock)
		want error
	}{
		"revoke": {func(t *testing.T, _ *lockstep.Client, lock *lockstep.Lock) {
			server.Revoke(t, lock.Name())
			receive(t, lock.Context().Done())
		}, lockstep.ErrLost},
		"release": {func(_ *testing.T, _ *lockstep.Client, lock *lockstep.Lock) { lock.Release(background) }, lockstep.ErrReleased},
		"session": {func(_ *testing.T, _ *lockstep.Client, lock *lockstep.Lock) { lock.EndSession() }, lockstep.ErrLost},
		"close":   {func(_ *testing.T, client *lockstep.Client, _ *lockstep.Lock) { client.Close() }, lockstep.ErrClosed},
	} {
		t.Run(kind, func(t *testing.T) {
			client := server.Client(t)
			set, first, last := acquirePair(t, client)
			test.end(t, client, last)
			expect(t, errorOf(set.FenceOf(first.Name())), test.want)
			expect(t, context.Cause(set.Context()), test.want)
		})
	}
}

func TestSetIsLostAtAMaxHoldWhoseTimerIsLate(t *testing.T) {
	t.Parallel()
	// With this TTL, no keep-alive reveals the end either.
	set, first, last := acquirePair(t, open(t, lockstep.Config{TTL: time.Minute}), lockstep.MaxHold(2*time.Second))
	if !first.StopTimer() || !last.StopTimer() {
		t.Fatal("a timer has already fired")
	}
	time.Sleep(2 * time.Second)
	expect(t, set.Context().Err(), nil)
	expect(t, errorOf(set.FenceOf(first.Name())), lockstep.ErrLost)
}

func TestSetIsLostAtASessionDeadlineWhoseTimerIsLate(t *testing.T) {
	t.Parallel()
	const ttl = 3 * time.Second
	var outage sync.RWMutex
	client := open(t, lockstep.Config{TTL: ttl, Proxies: []string{relay(t, func(_ context.Context, method string) error {
		if method == "keep-alive" {
			outage.RLock()
			defer outage.RUnlock()
		}
		return nil
	})}})
	outage.Lock()
	defer outage.Unlock()
	set, first, last := acquirePair(t, client)
	if !first.StopSessionTimer() || !last.StopSessionTimer() {
		t.Fatal("a timer has already fired")
	}
	time.Sleep(ttl)
	expect(t, set.Err(), lockstep.ErrLost)
	expect(t, errorOf(set.FenceOf(first.Name())), lockstep.ErrLost)
}

func TestSetOutlastsTheDeadlineOfItsFirstCheck(t *testing.T) {
	client, _ := setUp(t)
	set, first, _ := acquirePair(t, client)
	time.Sleep(server.Config().TTL)
	expect(t, errorOf(set.FenceOf(first.Name())), nil)
}

func TestSetHasNoFenceAfterASuspendUntilEveryLockIsConfirmed(t *testing.T) {
	set, first, last := acquirePair(t, open(t, lockstep.Config{TTL: time.Minute}))
	suspend(t, time.Hour)
	first.RenewSession()
	expect(t, errorOf(first.Fence()), nil)
	expect(t, errorOf(set.FenceOf(first.Name())), lockstep.ErrUnavailable)
	eventually(t, "the set is confirmed", func() bool { return errorOf(set.FenceOf(last.Name())) == nil })
}

func TestSetNoticesASuspendAfterTheClockWasSetBack(t *testing.T) {
	set, first, last := acquirePair(t, open(t, lockstep.Config{TTL: time.Minute}))
	suspend(t, -time.Hour)
	last.RenewSession()
	suspend(t, 30*time.Minute)
	expect(t, errorOf(set.FenceOf(first.Name())), lockstep.ErrUnavailable)
}

func TestLossDuringTheReleaseOfASetKeepsTheLockDelayOfTheRest(t *testing.T) {
	client, name := setUp(t)
	set := must(client.AcquireAll(background, []string{name + "/1", name + "/2", name + "/3"}, lockstep.LockDelay(time.Minute)))
	locks := set.Locks()
	expect(t, locks[0].Release(background), nil)
	server.Revoke(t, locks[1].Name())
	receive(t, locks[1].Context().Done())
	expect(t, locks[2].Release(background), nil)
	server.WaitFor(t, locks[0].Name(), 0, 0)
	expect(t, errorOf(client.Acquire(background, locks[2].Name(), lockstep.Try())), lockstep.ErrBusy)
}

// BenchmarkLockSet takes a set with a lock-delay, reads each fence, and releases it. The time per lock should not grow.
func BenchmarkLockSet(b *testing.B) {
	for _, count := range []int{1000, 10_000} {
		b.Run(fmt.Sprint(count), func(b *testing.B) {
			client := server.Client(b)
			var names []string
			for i := range count {
				names = append(names, fmt.Sprint("/ls/test/benchmark/", i))
			}
			for range b.N {
				set := must(client.AcquireAll(background, names, lockstep.LockDelay(time.Second)))
				for _, name := range names {
					must(set.FenceOf(name))
				}
				if err := set.Release(background); err != nil {
					b.Fatal(err)
				}
			}
			b.ReportMetric(float64(b.Elapsed().Microseconds())/float64(b.N*count), "µs/lock")
		})
	}
}

func TestSetThatOutlastsItsWaitSaysHowFarItGot(t *testing.T) {
	// Not parallel: under load, a late reply looks like an outage.
	const name = "/ls/test/outlasts"
	var names []string
	for i := range 1000 {
		names = append(names, fmt.Sprintf("%s/%03d", name, i))
	}
	// Each reply is slow, so that the client also allows for a late one.
	acquire := func(stalledAcquire int32) error {
		var acquires atomic.Int32
		client := open(t, lockstep.Config{Proxies: []string{gate(t, func(method string) bool {
			time.Sleep(200 * time.Millisecond)
			if method == "acquire" && acquires.Add(1) == stalledAcquire {
				time.Sleep(4 * time.Second)
			}
			return false
		}).URL}, TTL: time.Minute})
		defer client.Close()
		return errorOf(client.AcquireAll(background, names, lockstep.Wait(time.Second)))
	}

	err := acquire(0)
	expect(t, err, lockstep.ErrUnavailable)
	if !regexp.MustCompile(`acquired [1-9]\d* of 1000 locks`).MatchString(err.Error()) || strings.Contains(err.Error(), "unavailable") {
		t.Errorf("got %v, want the count, and no claim of an outage", err)
	}

	err = acquire(2)
	expect(t, err, lockstep.ErrUnavailable)
	expectText(t, err, "the cluster is unavailable")
	expectText(t, err, "acquired 1 of 1000 locks")

	must(server.Client(t).Acquire(background, names[1]))
	err = acquire(0)
	expect(t, err, lockstep.ErrBusy)
	expectText(t, err, "acquired 1 of 1000 locks")
}
