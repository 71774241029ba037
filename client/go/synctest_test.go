//go:build go1.25

// Tests of the fake in a bubble of testing/synctest, where time advances only while no goroutine uses a socket.

package lockstep_test

import (
	"context"
	"runtime"
	"testing"
	"testing/synctest"
	"time"

	"lockstep"
	"lockstep/locksteptest"
)

func TestFakeInABubbleKeepsALockWhileItsWorkSleeps(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		fake := locksteptest.NewFake(t)
		t.Setenv("LOCKSTEP_PROXY", fake.Proxy)
		work := func(_ context.Context, lock *lockstep.Lock) error {
			time.Sleep(10 * time.Minute)
			return errorOf(lock.Fence())
		}
		expect(t, fake.Client(t).Do(background, "/ls/test/job", work), nil)
		expect(t, lockstep.Do(background, "/ls/test/job", work), nil)
	})
}

func TestFakeInABubbleTimesOutAndHandsOver(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const name = "/ls/test/job"
		fake := locksteptest.NewFake(t)
		client := fake.Client(t)
		startedAt := time.Now()
		time.AfterFunc(time.Minute, fake.Hold(t, name))
		expect(t, errorOf(client.Acquire(background, name, lockstep.Wait(30*time.Second))), lockstep.ErrBusy)
		err := client.Do(background, name, func(ctx context.Context, _ *lockstep.Lock) error {
			if waited := time.Since(startedAt); waited < time.Minute || waited > time.Minute+time.Second {
				t.Errorf("got the lock after %v, want 1 min", waited)
			}
			fake.Revoke(t, name)
			<-ctx.Done()
			return context.Cause(ctx)
		})
		expect(t, err, lockstep.ErrLost)
	})
}

func TestFakeInABubbleSurvivesACollectedLock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		client := locksteptest.NewFake(t).Client(t)
		expect(t, must(client.Acquire(background, "/ls/test/job")).Release(background), nil)
	})
	runtime.GC()
	// Finalizers run in the background.
	time.Sleep(50 * time.Millisecond)
}

func TestFakeInABubbleExpiresALeaseAndElects(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const name = "/ls/test/job"
		fake := locksteptest.NewFake(t)
		lease := must(fake.Client(t).AcquireLease(background, name, 5*time.Second))
		err := fake.Client(t).Lead(background, name, "", func(_ context.Context, lock *lockstep.Lock) error {
			expect(t, lease.Err(), lockstep.ErrLost)
			time.Sleep(time.Minute)
			return errorOf(lock.Fence())
		})
		expect(t, err, nil)
	})
}
