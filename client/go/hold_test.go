// Tests of the ways in which a hold ends, and of how the client reports them.

package lockstep_test

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"runtime"
	"strings"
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

func TestLeadershipIsUnconfirmedAfterASuspend(t *testing.T) {
	const name = "/ls/test/suspend/query"
	client := open(t, lockstep.Config{})
	defer must(client.Acquire(background, name)).Release(background)
	suspend(t, time.Hour)
	if client.IsLeader(name) {
		t.Error("the client leads without a fence")
	}
	eventually(t, "the lock is confirmed", func() bool { return client.IsLeader(name) })
}

// A lineChannel receives the records of a log that contain a text.
type lineChannel struct {
	text  string
	lines chan string
}

func (c lineChannel) Write(line []byte) (int, error) {
	if strings.Contains(string(line), c.text) {
		c.lines <- string(line)
	}
	return len(line), nil
}

func logOf(text string) (*slog.Logger, <-chan string) {
	lines := make(chan string, 100)
	return slog.New(slog.NewTextHandler(lineChannel{text, lines}, nil)), lines
}

func TestOnlyDiscardedLocksThatAreRenewedAreLogged(t *testing.T) {
	_, name := setUp(t)
	logger, lines := logOf("never released")
	client := open(t, lockstep.Config{Logger: logger})
	expect(t, must(client.Acquire(background, name+"/released")).Release(background), nil)
	must(client.AcquireLease(background, name+"/lease", time.Minute))
	lost := must(client.Acquire(background, name+"/lost", lockstep.MaxHold(time.Second)))
	receive(t, lost.Context().Done())
	runtime.KeepAlive(lost)
	closed := open(t, lockstep.Config{Logger: logger})
	orphan := must(closed.Acquire(background, name+"/closed"))
	closed.Close()
	runtime.KeepAlive(orphan)
	kept := must(client.AcquireAll(background, []string{name + "/kept"})).Locks()[0]
	defer kept.Release(background)

	must(client.Acquire(background, name+"/garbage/lock"))
	must(client.AcquireAll(background, []string{name + "/garbage/set"}))
	for range 5 {
		runtime.GC()
		time.Sleep(100 * time.Millisecond)
	}
	for range 2 {
		if line := receive(t, lines); !strings.Contains(line, name+"/garbage/") {
			t.Errorf("a wrong warning: %s", line)
		}
	}
	if len(lines) > 0 {
		t.Errorf("an extra warning: %s", <-lines)
	}
	server.WaitFor(t, name+"/garbage/set", 1, 0)
}

func TestContextTimeoutNamesAnOwnHold(t *testing.T) {
	client, name := setUp(t)
	defer must(client.Acquire(background, name)).Release(background)
	ctx, cancel := context.WithTimeout(background, 100*time.Millisecond)
	defer cancel()
	_, err := client.Acquire(ctx, name)
	if !errors.Is(err, context.DeadlineExceeded) || !strings.Contains(err.Error(), "this client holds it") {
		t.Fatalf("got %v", err)
	}
}

func TestLeaseIsAnOwnHoldUntilAnotherProcessReleasesIt(t *testing.T) {
	const hint = "this client holds it"
	other, name := setUp(t)
	logger, lines := logOf(hint)
	client := open(t, lockstep.Config{Logger: logger})
	lease := must(client.AcquireLease(background, name, time.Hour))
	if _, err := client.Acquire(background, name, lockstep.Wait(11*time.Second)); !strings.Contains(err.Error(), hint) {
		t.Errorf("got %v", err)
	}
	receive(t, lines)
	expect(t, must(other.ResumeLease(background, name, lease.Key())).Release(background), nil)
	defer must(other.Acquire(background, name)).Release(background)
	if _, err := client.Acquire(background, name, lockstep.Try()); strings.Contains(err.Error(), hint) {
		t.Errorf("got %v", err)
	}
}

func TestLockOfABlockHasNoFinalizer(t *testing.T) {
	client, name := setUp(t)
	// The runtime ends the process if an object gets a second finalizer.
	probe := func(_ context.Context, lock *lockstep.Lock) error {
		runtime.SetFinalizer(lock, func(*lockstep.Lock) {})
		return nil
	}
	expect(t, client.Do(background, name, probe), nil)
	expect(t, client.DoAll(background, []string{name}, func(ctx context.Context, set *lockstep.LockSet) error {
		return probe(ctx, set.Locks()[0])
	}), nil)
}

func TestIsLeaderChecksNoReader(t *testing.T) {
	client, name := setUp(t)
	defer must(client.Acquire(background, name, lockstep.Shared())).Release(background)
	defer client.BlockHold(name)()
	isLeader := make(chan bool, 1)
	go func() { isLeader <- client.IsLeader(name) }()
	if receive(t, isLeader) {
		t.Error("a reader leads")
	}
}
