// Tests of one process, with real gocron schedulers and a real server.

package gocronlock_test

import (
	"context"
	"errors"
	"log"
	"log/slog"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/go-co-op/gocron/v2"
	"github.com/google/uuid"

	"lockstep"
	"lockstep/gocronlock"
	"lockstep/locksteptest"
)

var (
	background = context.Background()
	hourly     = gocron.DurationJob(time.Hour)
	server     *locksteptest.Server
)

func TestMain(m *testing.M) {
	if settings := os.Getenv(replicaVariable); settings != "" {
		runReplica(settings)
		return
	}
	var err error
	if server, err = locksteptest.Start(); err != nil {
		log.Fatal(err)
	}
	defer server.Close()
	m.Run()
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func errorOf[T any](_ T, err error) error { return err }

func expect(t *testing.T, err, target error) {
	t.Helper()
	if !errors.Is(err, target) {
		t.Fatalf("got error %v, want %v", err, target)
	}
}

func receive[T any](t *testing.T, channel <-chan T) T {
	t.Helper()
	select {
	case value := <-channel:
		return value
	case <-time.After(40 * time.Second):
		t.Fatal("timed out")
		panic("unreachable")
	}
}

// setUp makes a test parallel, and returns a client and a lock name for it.
func setUp(t *testing.T) (*lockstep.Client, string) {
	t.Parallel()
	return server.Client(t), "/ls/test/" + t.Name()
}

func startScheduler(t *testing.T, options ...gocron.SchedulerOption) gocron.Scheduler {
	scheduler := must(gocron.NewScheduler(options...))
	t.Cleanup(func() { scheduler.Shutdown() })
	scheduler.Start()
	return scheduler
}

// listen returns the errors that gocron reports for a job.
func listen() (gocron.JobOption, <-chan error) {
	failures := make(chan error, 10)
	onError := func(_ uuid.UUID, _ string, err error) { failures <- err }
	return gocron.WithEventListeners(gocron.AfterJobRunsWithError(onError), gocron.AfterLockError(onError)), failures
}

type logLines chan string

func (l logLines) Write(line []byte) (int, error) {
	l <- string(line)
	return len(line), nil
}

func (l logLines) logger() *slog.Logger { return slog.New(slog.NewTextHandler(l, nil)) }

func (l logLines) expect(t *testing.T, text string) {
	t.Helper()
	if line := receive(t, l); !strings.Contains(line, text) {
		t.Fatalf("got the warning %q, want %q", line, text)
	}
}

func awaitLeadership(t *testing.T, elector *gocronlock.Elector) {
	t.Helper()
	for deadline := time.Now().Add(20 * time.Second); elector.IsLeader(background) != nil; time.Sleep(20 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatal("not elected")
		}
	}
}

// A jobAdder is a Locker or an Elector.
type jobAdder interface {
	NewJob(gocron.Scheduler, string, gocron.JobDefinition, gocronlock.Work, ...gocron.JobOption) (gocron.Job, error)
}

func expectLossIsReported(t *testing.T, adder jobAdder, scheduler gocron.Scheduler, name string) {
	steps := make(chan error, 3)
	work := func(ctx context.Context, lock *lockstep.Lock) error {
		steps <- errorOf(lock.Fence())
		<-ctx.Done()
		steps <- context.Cause(ctx)
		steps <- errorOf(lock.Fence())
		return nil
	}
	listener, failures := listen()
	expect(t, must(adder.NewJob(scheduler, "a/b", hourly, work, listener)).RunNow(), nil)
	expect(t, receive(t, steps), nil)
	server.Revoke(t, name)
	expect(t, receive(t, steps), lockstep.ErrLost)
	expect(t, receive(t, steps), lockstep.ErrLost)
	expect(t, receive(t, failures), lockstep.ErrLost)
}

func TestLockerReportsALoss(t *testing.T) {
	client, name := setUp(t)
	locker := must(gocronlock.NewLocker(client, gocronlock.LockerConfig{Prefix: name, Period: time.Hour}))
	expectLossIsReported(t, locker, startScheduler(t), name+"/a%2Fb")
}

func TestElectorReportsALossAndCampaignsAgain(t *testing.T) {
	client, name := setUp(t)
	elector := must(gocronlock.NewElector(client, gocronlock.ElectorConfig{Name: name}))
	t.Cleanup(elector.Close)
	awaitLeadership(t, elector)
	expectLossIsReported(t, elector, startScheduler(t, gocron.WithDistributedElector(elector)), name)
	expect(t, elector.IsLeader(background), gocronlock.ErrNotLeader)
	awaitLeadership(t, elector)
}

func TestPlainJobIsNotRepeatedWithinItsPeriod(t *testing.T) {
	client, name := setUp(t)
	lines := make(logLines, 10)
	config := gocronlock.LockerConfig{Prefix: name, Period: 24 * time.Hour, Logger: lines.logger()}
	ran := make(chan bool, 3)
	listener, failures := listen()
	addJob := func(client *lockstep.Client) gocron.Job {
		scheduler := startScheduler(t, gocron.WithDistributedLocker(must(gocronlock.NewLocker(client, config))))
		return must(scheduler.NewJob(hourly, gocron.NewTask(func() { ran <- true }), gocron.WithName("a"), listener))
	}
	job := addJob(client)
	expect(t, job.RunNow(), nil)
	receive(t, ran)
	expect(t, job.RunNow(), nil)
	expect(t, receive(t, failures), gocronlock.ErrTooSoon)
	lines.expect(t, "Period")

	expect(t, client.Close(), nil)
	expect(t, addJob(server.Client(t)).RunNow(), nil)
	expect(t, receive(t, failures), lockstep.ErrBusy)
	if len(lines) > 0 {
		t.Errorf("a busy lock was logged: %s", <-lines)
	}
}

func TestMinimumHoldOutlastsTheSessionOfAKilledReplica(t *testing.T) {
	client, name := setUp(t)
	replicas := startReplicas(t, replica{Name: name, Period: time.Hour, RunTime: time.Hour})
	expect(t, replicas.processes[receive(t, replicas.runs).Replica].Process.Kill(), nil)
	time.Sleep(defaultTTL)
	server.WaitFor(t, name+"/job", 0, 0)
	expect(t, errorOf(client.Acquire(background, name+"/job", lockstep.Try())), lockstep.ErrBusy)
}

func TestOutageSkipsARunInsteadOfDelayingIt(t *testing.T) {
	t.Parallel()
	server := locksteptest.New(t)
	lines := make(logLines, 10)
	config := gocronlock.LockerConfig{Prefix: "/ls/test", Period: 4 * time.Second, Logger: lines.logger()}
	locker := must(gocronlock.NewLocker(server.Client(t), config))
	time.AfterFunc(3*time.Second, server.Freeze(t))
	expect(t, errorOf(locker.Lock(background, "a")), lockstep.ErrUnavailable)
	lines.expect(t, "unavailable")
}

func TestWorkNeverRunsWithoutItsLock(t *testing.T) {
	client, name := setUp(t)
	work := func(context.Context, *lockstep.Lock) error { return errors.New("the work ran") }
	listener, failures := listen()
	leader := must(gocronlock.NewElector(client, gocronlock.ElectorConfig{Name: name}))
	defer leader.Close()
	awaitLeadership(t, leader)

	locker := must(gocronlock.NewLocker(client, gocronlock.LockerConfig{Prefix: name, Period: time.Hour}))
	scheduler := startScheduler(t, gocron.WithDistributedElector(leader))
	expect(t, must(locker.NewJob(scheduler, "a", hourly, work, listener)).RunNow(), nil)
	expect(t, receive(t, failures), lockstep.ErrInvalid)

	standby := must(gocronlock.NewElector(client, gocronlock.ElectorConfig{Name: name}))
	defer standby.Close()
	expect(t, must(standby.NewJob(startScheduler(t), "a", hourly, work, listener)).RunNow(), nil)
	expect(t, receive(t, failures), gocronlock.ErrNotLeader)
}

func TestLeaderKeepsItsLockUntilItsWorkReturns(t *testing.T) {
	client, name := setUp(t)
	lines := make(logLines, 10)
	elector := must(gocronlock.NewElector(client, gocronlock.ElectorConfig{Name: name, Logger: lines.logger()}))
	awaitLeadership(t, elector)
	scheduler := startScheduler(t, gocron.WithDistributedElector(elector), gocron.WithStopTimeout(time.Millisecond))
	steps := make(chan error, 2)
	job := must(elector.NewJob(scheduler, "a", hourly, func(ctx context.Context, lock *lockstep.Lock) error {
		steps <- nil
		<-ctx.Done()
		time.Sleep(time.Second)
		steps <- errorOf(lock.Fence())
		return nil
	}))
	expect(t, job.RunNow(), nil)
	receive(t, steps)
	server.RequestRevoke(t, name)
	lines.expect(t, "asked to resign")
	expect(t, scheduler.Shutdown(), gocron.ErrStopJobsTimedOut)
	elector.Close()
	expect(t, receive(t, steps), nil)
	server.WaitFor(t, name, 0, 0)
}

func TestElectorLogsAReleaseRequestOnlyOnce(t *testing.T) {
	t.Parallel()
	name := "/ls/test/" + t.Name()
	lines := make(logLines, 100)
	config := server.Config()
	config.TTL = 9 * time.Second
	config.Logger = lines.logger()
	client := must(lockstep.New(config))
	defer client.Close()
	elector := must(gocronlock.NewElector(client, gocronlock.ElectorConfig{Name: name, Logger: config.Logger}))
	defer elector.Close()
	awaitLeadership(t, elector)
	server.RequestRevoke(t, name)
	lines.expect(t, "asked to resign")
	select {
	case line := <-lines:
		t.Fatalf("got a second warning: %s", line)
	case <-time.After(12 * time.Second):
	}
}

func expectLockOutlastsClose(t *testing.T, client *lockstep.Client, adder jobAdder, scheduler gocron.Scheduler, name string) {
	steps := make(chan error, 2)
	unblocked, unblock := context.WithCancel(background)
	defer unblock()
	expect(t, must(adder.NewJob(scheduler, "a", hourly, func(ctx context.Context, _ *lockstep.Lock) error {
		steps <- nil
		<-ctx.Done()
		steps <- context.Cause(ctx)
		<-unblocked.Done()
		return nil
	})).RunNow(), nil)
	receive(t, steps)
	client.Close()
	expect(t, receive(t, steps), lockstep.ErrClosed)
	time.Sleep(server.Config().TTL)
	server.WaitFor(t, name, 1, 0)
	unblock()
	expect(t, client.Close(), nil)
	if must(server.Client(t).Get(background, name)).HolderCount != 0 {
		t.Fatal("the lock outlasts its job")
	}
}

func TestClosedClientKeepsTheLockOfARun(t *testing.T) {
	client, name := setUp(t)
	locker := must(gocronlock.NewLocker(client, gocronlock.LockerConfig{Prefix: name, Period: time.Second}))
	expectLockOutlastsClose(t, client, locker, startScheduler(t), name+"/a")
}

func TestClosedClientLeadsUntilItsRunsHaveReturned(t *testing.T) {
	client, name := setUp(t)
	elector := must(gocronlock.NewElector(client, gocronlock.ElectorConfig{Name: name, MaxSkew: time.Millisecond}))
	defer elector.Close()
	// awaitLeadership would count as a job whose end is unknown.
	server.WaitFor(t, name, 1, 0)
	time.Sleep(time.Second)
	expectLockOutlastsClose(t, client, elector, startScheduler(t, gocron.WithDistributedElector(elector)), name)
}

func TestClosedClientLeadsUntilTheElectorIsClosedIfOtherJobsHaveRun(t *testing.T) {
	client, name := setUp(t)
	elector := must(gocronlock.NewElector(client, gocronlock.ElectorConfig{Name: name, MaxSkew: time.Millisecond}))
	awaitLeadership(t, elector)
	client.Close()
	expect(t, elector.IsLeader(background), gocronlock.ErrNotLeader)
	server.WaitFor(t, name, 1, 0)
	elector.Close()
	expect(t, errorOf(server.Client(t).Acquire(background, name, lockstep.Try())), nil)
}

func TestReplacedJobDoesNotOverlapItsPreviousRun(t *testing.T) {
	client, name := setUp(t)
	elector := must(gocronlock.NewElector(client, gocronlock.ElectorConfig{Name: name, MaxSkew: time.Millisecond}))
	defer elector.Close()
	awaitLeadership(t, elector)
	scheduler := startScheduler(t, gocron.WithDistributedElector(elector))
	started := make(chan struct{}, 10)
	finish, stop := context.WithCancel(background)
	defer stop()
	work := func(context.Context, *lockstep.Lock) error {
		started <- struct{}{}
		<-finish.Done()
		return nil
	}
	old := must(elector.NewJob(scheduler, "a", hourly, work))
	expect(t, old.RunNow(), nil)
	receive(t, started)
	expect(t, must(elector.NewJob(scheduler, "b", hourly, work)).RunNow(), nil)
	receive(t, started)

	expect(t, scheduler.RemoveJob(old.ID()), nil)
	listener, failures := listen()
	must(elector.NewJob(scheduler, "a", gocron.DurationJob(200*time.Millisecond), work, listener))
	select {
	case <-started:
		t.Fatal("two runs overlap")
	case err := <-failures:
		expect(t, err, lockstep.ErrBusy)
	case <-time.After(40 * time.Second):
		t.Fatal("timed out")
	}
	stop()
	receive(t, started)
}

func TestElectorLogsEachSkipOfAJobWithTheSameName(t *testing.T) {
	client, name := setUp(t)
	lines := make(logLines, 10)
	elector := must(gocronlock.NewElector(client, gocronlock.ElectorConfig{Name: name, MaxSkew: time.Millisecond, Logger: lines.logger()}))
	defer elector.Close()
	awaitLeadership(t, elector)
	scheduler := startScheduler(t, gocron.WithDistributedElector(elector))
	finish, stop := context.WithCancel(background)
	defer stop()
	for range 3 {
		expect(t, must(elector.NewJob(scheduler, "a", hourly, func(context.Context, *lockstep.Lock) error {
			<-finish.Done()
			return nil
		})).RunNow(), nil)
	}
	for range 2 {
		lines.expect(t, "skipped a run")
	}
}

func TestWrongSettingsFailClearly(t *testing.T) {
	client, name := setUp(t)
	for _, config := range []gocronlock.LockerConfig{
		{Prefix: name},
		{Prefix: name, Period: 25 * time.Hour},
		{Prefix: name + "/", Period: time.Hour},
		{Period: time.Hour},
	} {
		expect(t, errorOf(gocronlock.NewLocker(client, config)), lockstep.ErrInvalid)
	}
	for _, config := range []gocronlock.ElectorConfig{{Name: "scheduler"}, {Name: name, MaxSkew: -1}} {
		expect(t, errorOf(gocronlock.NewElector(client, config)), lockstep.ErrInvalid)
	}
	lines := make(logLines, 10)
	elector := must(gocronlock.NewElector(client, gocronlock.ElectorConfig{Name: name + "\x01", Logger: lines.logger()}))
	defer elector.Close()
	lines.expect(t, "cannot campaign")
}

// A blockedOutput reports each write, and then blocks until it is resumed.
type blockedOutput struct {
	lines   logLines
	resumed chan struct{}
}

func (b blockedOutput) Write(line []byte) (int, error) {
	b.lines <- string(line)
	<-b.resumed
	return len(line), nil
}

func TestBlockedLoggerDelaysNoResignationOrSkip(t *testing.T) {
	client, name := setUp(t)
	output := blockedOutput{lines: make(logLines, 10), resumed: make(chan struct{})}
	defer close(output.resumed)
	logger := slog.New(slog.NewTextHandler(output, nil))
	elector := must(gocronlock.NewElector(client, gocronlock.ElectorConfig{Name: name, Logger: logger}))
	awaitLeadership(t, elector)
	server.RequestRevoke(t, name)
	output.lines.expect(t, "asked to resign")
	locker := must(gocronlock.NewLocker(client, gocronlock.LockerConfig{Prefix: name, Period: time.Hour, Logger: logger}))
	run := must(locker.Lock(context.Background(), "a"))
	defer run.Unlock(context.Background())
	skipped := make(chan error, 1)
	go func() {
		elector.Close()
		skipped <- errorOf(locker.Lock(context.Background(), "a"))
	}()
	expect(t, receive(t, skipped), gocronlock.ErrTooSoon)
	server.WaitFor(t, name, 0, 0)
}
