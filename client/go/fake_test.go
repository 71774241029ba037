// Tests of the fake. Most also run against the real server, so that the two cannot drift apart.

package lockstep_test

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"lockstep"
	"lockstep/locksteptest"
)

type backend interface {
	Config() lockstep.Config
	Client(testing.TB) *lockstep.Client
	Revoke(testing.TB, string)
}

func onFakeAndServer(t *testing.T, test func(t *testing.T, b backend, name string)) {
	t.Parallel()
	name := "/ls/test/" + t.Name()
	t.Run("fake", func(t *testing.T) { test(t, locksteptest.NewFake(t), name) })
	t.Run("server", func(t *testing.T) { test(t, server, name) })
}

func TestFakeExcludesAndHandsOver(t *testing.T) {
	onFakeAndServer(t, func(t *testing.T, b backend, name string) {
		first := b.Client(t)
		second := b.Client(t)
		lock := must(first.Acquire(background, name))
		fence := must(lock.Fence())
		expect(t, lock.SetValue(background, "a"), nil)
		var busy *lockstep.BusyError
		_, err := second.Acquire(background, name, lockstep.Wait(50*time.Millisecond))
		if !errors.As(err, &busy) || len(busy.Holders) != 1 || busy.Holders[0].Value != "a" {
			t.Fatalf("got %v, want the holder with its value", err)
		}
		time.AfterFunc(100*time.Millisecond, func() { first.Close() })
		if next := must(must(second.Acquire(background, name)).Fence()); next <= fence {
			t.Errorf("fence %d after %d", next, fence)
		}
	})
}

func TestFakeHasReadersAndPermits(t *testing.T) {
	onFakeAndServer(t, func(t *testing.T, b backend, name string) {
		client := b.Client(t)
		first := must(client.Acquire(background, name, lockstep.Shared()))
		second := must(client.Acquire(background, name, lockstep.Shared()))
		if must(first.Fence()) != must(second.Fence()) || client.IsLeader(name) {
			t.Error("readers must share a fence, and not lead")
		}
		expect(t, errorOf(client.Acquire(background, name, lockstep.Try())), lockstep.ErrBusy)
		expect(t, errors.Join(first.Release(background), second.Release(background)), nil)
		for want := range 2 {
			if slot := must(client.Acquire(background, name, lockstep.Semaphore(2))).Slot(); slot != want {
				t.Errorf("got slot %d, want %d", slot, want)
			}
		}
		expect(t, errorOf(client.Acquire(background, name, lockstep.Semaphore(2), lockstep.Try())), lockstep.ErrBusy)
	})
}

func TestFakeHasLeasesAndTimeLimits(t *testing.T) {
	onFakeAndServer(t, func(t *testing.T, b backend, name string) {
		client := b.Client(t)
		capped := must(client.Acquire(background, name, lockstep.MaxHold(time.Second)))
		lease := must(client.AcquireLease(background, name, time.Minute, lockstep.MinHold(time.Minute)))
		expect(t, capped.Err(), lockstep.ErrLost)
		expect(t, lease.Renew(background, time.Hour), nil)
		resumed := must(b.Client(t).ResumeLease(background, name, lease.Key()))
		if resumed.Remaining() < 50*time.Minute {
			t.Errorf("%v remain of an hour", resumed.Remaining())
		}
		expect(t, resumed.Release(background), nil)
		expect(t, lease.Renew(background, time.Hour), lockstep.ErrLost)
		expect(t, errorOf(client.Acquire(background, name, lockstep.Try())), lockstep.ErrBusy)
	})
}

func TestFakeRevokeReachesAnyClientAndKeepsTheLockDelay(t *testing.T) {
	onFakeAndServer(t, func(t *testing.T, b backend, name string) {
		client := open(t, b.Config())
		kept := must(client.Acquire(background, name+"/kept"))
		lock := must(client.Acquire(background, name, lockstep.LockDelay(time.Minute)))
		b.Revoke(t, name)
		receive(t, lock.Context().Done())
		expect(t, lock.Release(background), lockstep.ErrLost)
		expect(t, errorOf(client.Acquire(background, name, lockstep.Try())), lockstep.ErrBusy)
		expect(t, kept.Release(background), nil)
	})
}

func TestFakeElectsAgainAfterALoss(t *testing.T) {
	onFakeAndServer(t, func(t *testing.T, b backend, name string) {
		client := b.Client(t)
		terms := 0
		expect(t, client.Lead(background, name, "a", func(ctx context.Context, _ *lockstep.Lock) error {
			terms++
			if terms == 1 {
				b.Revoke(t, name)
				receive(t, ctx.Done())
			}
			if client.IsLeader(name) != (terms == 2) {
				t.Errorf("IsLeader is wrong at the end of term %d", terms)
			}
			return nil
		}), nil)
		if terms != 2 {
			t.Errorf("got %d terms, want 2", terms)
		}
	})
}

func TestFakeNamesWhatItLacks(t *testing.T) {
	work := func(context.Context, *lockstep.Partition) error { return nil }
	err := locksteptest.NewFake(t).Client(t).Partitions(background, "/ls/test/a", 1, lockstep.WorkerConfig{}, work)
	if !errors.Is(err, lockstep.ErrInvalid) || !strings.Contains(err.Error(), "does not support watch") {
		t.Fatalf("got %v", err)
	}
}

func TestFakeServesConcurrentCallers(t *testing.T) {
	onFakeAndServer(t, func(t *testing.T, b backend, name string) {
		expect(t, burst(b.Client(t), name, 200), nil)
	})
}
