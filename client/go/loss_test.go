// Tests of blocks that outlast an outage, and of endings that a program could miss.

package lockstep_test

import (
	"context"
	"testing"
	"time"

	"lockstep"
	"lockstep/locksteptest"
)

// An outage has a server of its own, and a rival whose session outlasts a freeze.
type outage struct {
	*locksteptest.Server
	client, rival *lockstep.Client
	ttl           time.Duration
}

func prepareOutage(t *testing.T) outage {
	t.Parallel()
	o := outage{Server: locksteptest.New(t), ttl: 4 * time.Second}
	config := o.Config()
	config.TTL = o.ttl
	o.client = open(t, config)
	config.TTL = time.Minute
	o.rival = open(t, config)
	return o
}

// loseLocks freezes the server until the work has been told to stop.
func (o outage) loseLocks(t *testing.T, work *stubbornWork) {
	t.Helper()
	receive(t, work.started)
	resume := o.Freeze(t)
	time.Sleep(o.ttl)
	expect(t, receive(t, work.stopped), lockstep.ErrLost)
	resume()
}

func (o outage) contend(name string, wait time.Duration) error {
	return errorOf(o.rival.Acquire(background, name, lockstep.Wait(wait)))
}

func TestLostSetIsKeptUntilItsWorkReturns(t *testing.T) {
	o := prepareOutage(t)
	names := []string{"/ls/one/a", "/ls/one/b", "/ls/two/a"}
	work := newStubbornWork(t)
	result := start(func() error { return o.client.DoAll(background, names, work.underSet) })
	o.loseLocks(t, work)
	time.Sleep(o.ttl + time.Second)
	for _, name := range names {
		expect(t, o.contend(name, 100*time.Millisecond), lockstep.ErrBusy)
	}
	work.unblock()
	expect(t, receive(t, result), lockstep.ErrLost)
	for _, name := range names {
		must(o.rival.Acquire(background, name, lockstep.Try()))
	}
}

func TestBlockCanReleaseItsLostLockAndAcquireItAgain(t *testing.T) {
	o := prepareOutage(t)
	const name = "/ls/test/again"
	work := newStubbornWork(t)
	result := start(func() error {
		return o.client.Do(background, name, func(ctx context.Context, lock *lockstep.Lock) error {
			work.run(ctx)
			if errorOf(o.client.Acquire(background, name, lockstep.Wait(time.Second))) == nil {
				t.Error("the lost lock was freed under its block")
			}
			lock.Release(background)
			if err := errorOf(o.client.Acquire(background, name, lockstep.Wait(o.ttl/2))); err != nil {
				t.Error(err)
			}
			return nil
		})
	})
	o.loseLocks(t, work)
	work.unblock()
	expect(t, receive(t, result), lockstep.ErrLost)
}

func TestHungLeaderDoesNotKeepItsLostLock(t *testing.T) {
	o := prepareOutage(t)
	const name = "/ls/test/leader"
	work := newStubbornWork(t)
	go o.client.Lead(background, name, "", work.underLock)
	o.loseLocks(t, work)
	expect(t, o.contend(name, o.ttl/2), nil)
}

func TestBlockPastItsMaxHoldDoesNotKeepItsLostLock(t *testing.T) {
	o := prepareOutage(t)
	const name = "/ls/test/limited"
	work := newStubbornWork(t)
	go o.client.Do(background, name, work.underLock, lockstep.MaxHold(o.ttl))
	receive(t, work.started)
	resume := o.Freeze(t)
	time.Sleep(o.ttl + time.Second)
	resume()
	expect(t, o.contend(name, o.ttl/2), nil)
}

func TestMaxHoldEndsAKeptLockBesideAnotherBlock(t *testing.T) {
	o := prepareOutage(t)
	const name = "/ls/test/limited"
	limited, other := newStubbornWork(t), newStubbornWork(t)
	go o.client.Do(background, name, limited.underLock, lockstep.MaxHold(3*o.ttl))
	go o.client.Do(background, name+"/other", other.underLock)
	receive(t, limited.started)
	receive(t, other.started)
	resume := o.Freeze(t)
	time.Sleep(2 * o.ttl)
	resume()
	// The cluster does not count the outage, so it would end the hold only after another three TTLs.
	expect(t, o.contend(name, 2*o.ttl), nil)
	expect(t, errorOf(o.rival.Acquire(background, name+"/other", lockstep.Try())), lockstep.ErrBusy)
}

func TestWorkDoesNotStartIfALossFollowsItsGrant(t *testing.T) {
	t.Parallel()
	server := locksteptest.New(t)
	config := server.Config()
	config.Listener.OnAcquire = func(string, time.Duration, error) {
		defer server.Freeze(t)()
		time.Sleep(config.TTL)
	}
	expect(t, open(t, config).Do(background, "/ls/test/late", func(context.Context, *lockstep.Lock) error {
		t.Error("the work started without its lock")
		return nil
	}), lockstep.ErrLost)
}

func TestClosedStandbyWaitsUntilItHasLeftTheQueue(t *testing.T) {
	for kind, hasBlock := range map[string]bool{"alone": false, "beside a block": true} {
		t.Run(kind, func(t *testing.T) {
			o := prepareOutage(t)
			const name = "/ls/test/standby"
			must(o.rival.Acquire(background, name))
			work := newStubbornWork(t)
			if hasBlock {
				go o.client.Do(background, name+"/block", work.underLock)
				receive(t, work.started)
			}
			result := start(func() error { return o.client.Lead(background, name, "", work.underLock) })
			o.WaitFor(t, name, 1, 1)
			resume := o.Freeze(t)
			go o.client.Close()
			select {
			case <-result:
				t.Fatal("Lead returned while it was still queued")
			case <-time.After(300 * time.Millisecond):
			}
			resume()
			expect(t, receive(t, result), lockstep.ErrClosed)
			if waiters := must(o.rival.Get(background, name)).WaiterCount; waiters != 0 {
				t.Errorf("%d waiters remain", waiters)
			}
		})
	}
}
