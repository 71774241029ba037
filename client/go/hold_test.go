// Tests of the ways in which a hold ends, and of how the client reports them.

package lockstep_test

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"sync/atomic"
	"testing"
	"time"

	"lockstep"
	"lockstep/internal/clock"
)

func TestListenerSeesEachEndOnceAndMayPanic(t *testing.T) {
	_, name := setUp(t)
	var acquires, releases, losses atomic.Int32
	client := open(t, lockstep.Config{Logger: slog.New(slog.NewTextHandler(io.Discard, nil)), Listener: lockstep.Listener{
		OnAcquire: func(string, time.Duration, error) { panic(acquires.Add(1)) },
		OnRelease: func(string, time.Duration) { panic(releases.Add(1)) },
		OnLoss:    func(string, error) { panic(losses.Add(1)) },
	}})
	expect(t, must(client.Acquire(background, name)).Release(background), nil)
	for _, waitsForTheLoss := range []bool{false, true} {
		lock := must(client.Acquire(background, name))
		server.Revoke(t, name)
		if waitsForTheLoss {
			receive(t, lock.Context().Done())
		}
		expect(t, lock.Release(background), lockstep.ErrLost)
		expect(t, lock.Release(background), lockstep.ErrLost)
	}
	must(client.Acquire(background, name))
	must(client.AcquireLease(background, name+"/lease", time.Minute))
	client.Close()
	eventually(t, "the counts match", func() bool { return acquires.Load() == 5 && releases.Load() == 5 && losses.Load() == 2 })
}

func TestUnusedNamespaceLeavesNoState(t *testing.T) {
	client, name := setUp(t)
	kept := must(client.Acquire(background, name))
	const idle = "/ls/idle/a"
	expect(t, must(client.Acquire(background, idle)).Release(background), nil)
	// The application never releases this one.
	must(client.Acquire(background, idle))
	expect(t, errorOf(client.Acquire(background, idle, lockstep.Try())), lockstep.ErrBusy)
	expect(t, errorOf(client.Acquire(background, idle+"//b")), lockstep.ErrInvalid)
	server.Revoke(t, idle)
	eventually(t, "one namespace is left", func() bool {
		client.AgeSessions()
		return client.NamespaceCount() == 1
	})
	expect(t, kept.Release(background), nil)
}

func TestSetStartsAgainIfALockIsLostDuringTheWait(t *testing.T) {
	holder, name := setUp(t)
	first, second := name+"/1", name+"/2"
	blocker := must(holder.Acquire(background, second))
	lost := make(chan error, 2)
	client := open(t, lockstep.Config{Listener: lockstep.Listener{OnLoss: func(_ string, err error) { lost <- err }}})
	result := start(func() error {
		return client.DoAll(background, []string{second, first}, func(_ context.Context, locks *lockstep.LockSet) error {
			return errorOf(locks.FenceOf(first))
		})
	})
	server.WaitFor(t, second, 1, 1)
	server.Revoke(t, first)
	receive(t, lost)
	expect(t, blocker.Release(background), nil)
	expect(t, receive(t, result), nil)
}

// suspend affects the whole process, so its tests must not be parallel.
func suspend(t *testing.T, duration time.Duration) {
	clock.Step(duration)
	t.Cleanup(func() { clock.Step(-duration) })
}

func TestMaxHoldIsConfirmedAfterASuspendThatTheSessionSurvives(t *testing.T) {
	client := open(t, lockstep.Config{TTL: time.Minute})
	held := must(client.Acquire(background, "/ls/test/suspend/held", lockstep.MaxHold(30*time.Second)))
	ended := must(client.Acquire(background, "/ls/test/suspend/ended", lockstep.MaxHold(30*time.Second)))
	server.Revoke(t, ended.Name())
	suspend(t, 31*time.Second)

	expect(t, errorOf(held.Fence()), lockstep.ErrUnavailable)
	eventually(t, "the lock is confirmed", func() bool { return errorOf(held.Fence()) == nil })
	eventually(t, "the loss is known", func() bool {
		_, err := ended.Fence()
		if err == nil {
			t.Fatal("got a stale fence")
		}
		return errors.Is(err, lockstep.ErrLost)
	})
}

func TestLeaderCampaignsAgainAfterASuspend(t *testing.T) {
	terms := 0
	expect(t, open(t, lockstep.Config{}).Lead(background, "/ls/test/suspend/leader", "a", func(_ context.Context, lock *lockstep.Lock) error {
		if terms++; terms == 1 {
			suspend(t, time.Hour)
		}
		return errorOf(lock.Fence())
	}), nil)
	if terms < 2 {
		t.Fatal("the first term had a fence")
	}
}
