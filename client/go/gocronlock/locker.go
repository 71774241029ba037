// One lock per run.

package gocronlock

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/go-co-op/gocron/v2"

	"lockstep"
	"lockstep/internal/logqueue"
)

// unlockTimeout limits the wait for a release, which then continues in the background.
const unlockTimeout = 2 * time.Second

// ErrTooSoon means that a run was skipped because this replica ran the job less than 3/4 of [LockerConfig.Period] ago.
var ErrTooSoon = errors.New("the job is due more often than the locker's Period; lower that, and give each job its own name")

// LockerConfig has the settings of a [Locker]. All replicas must use the same Prefix and Period.
type LockerConfig struct {
	// Prefix is required, such as /ls/shop-jobs. A job's lock is below it, with the job's escaped name. The
	// namespace's max_lease must be at least 3/4 of Period.
	Prefix string
	// Period is the shortest time between two ticks of a job, from 1 s to 24 h. Use 24 h for rarer jobs. It is required,
	// because gocron does not pass the schedule to a locker, and a guess would repeat or skip runs.
	Period time.Duration
	// Logger receives a warning for each run that is skipped for a reason other than another run, such as an outage or
	// the grace period after a restore. The default is [slog.Default].
	Logger *slog.Logger
}

// A Locker is a [gocron.Locker]. It renews a job's lock until the run ends, and keeps it unavailable for at least 3/4 of
// the period, even after a crash. No tick runs twice if the replicas' ticks are less than half a period apart.
type Locker struct {
	client *lockstep.Client
	config LockerConfig
	logger *logqueue.Logger

	mu sync.Mutex
	// runs has this replica's latest run of each job, until it and its minimum hold have ended.
	runs map[string]*run
}

// NewLocker returns a locker, or [lockstep.ErrInvalid]. It does not connect.
func NewLocker(client *lockstep.Client, config LockerConfig) (*Locker, error) {
	if !isLockName(config.Prefix + "/job") {
		return nil, fmt.Errorf("gocronlock: %w: Prefix must be UTF-8 of the form /ls/NAMESPACE or /ls/NAMESPACE/PATH, got %q", lockstep.ErrInvalid, config.Prefix)
	}
	if config.Period < time.Second || config.Period > 24*time.Hour {
		return nil, fmt.Errorf("gocronlock: %w: Period must be between 1s and 24h (use 24h for rarer jobs), got %v",
			lockstep.ErrInvalid, config.Period)
	}
	logger := logqueue.New(cmp.Or(config.Logger, slog.Default()))
	return &Locker{client: client, config: config, logger: logger, runs: map[string]*run{}}, nil
}

// NewJob adds a job that uses this locker, and whose work receives the lock. The name must be unique, and the same in all
// replicas. It fails with [lockstep.ErrInvalid] or gocron's error.
//
// gocron ignores lockers if the scheduler has an elector. Each run then fails with [lockstep.ErrInvalid], without calling work.
func (l *Locker) NewJob(scheduler gocron.Scheduler, name string, schedule gocron.JobDefinition, work Work, options ...gocron.JobOption) (gocron.Job, error) {
	if name == "" || work == nil {
		return nil, errIncompleteJob
	}
	task := gocron.NewTask(func(ctx context.Context) error {
		lock := l.start(name)
		if lock == nil {
			err := fmt.Errorf("%w: gocron took no lock; remove the scheduler's elector or WithDisabledDistributedJobLocker", lockstep.ErrInvalid)
			return l.skip(ctx, name, err)
		}
		return work.run(ctx, lock)
	})
	options = append(slices.Clone(options), gocron.WithName(name), gocron.WithDistributedJobLocker(l))
	return scheduler.NewJob(schedule, task, options...)
}

// Lock tries a job's lock. gocron calls it at each tick, and skips the run after an error: [lockstep.ErrBusy], which is
// normal, [ErrTooSoon], or another error of [lockstep.Client.Acquire]. It takes at most a quarter of the period.
func (l *Locker) Lock(ctx context.Context, job string) (gocron.Lock, error) {
	if l.isTooSoon(job) {
		return nil, l.skip(ctx, job, ErrTooSoon)
	}
	// A later grant could follow the minimum hold of another replica's run for the same tick.
	trying, cancel := context.WithTimeoutCause(ctx, l.config.Period/4, lockstep.ErrUnavailable)
	defer cancel()
	minHold := l.config.Period * 3 / 4
	nextAt := time.Now().Add(minHold)
	lock, end, err := l.hold(trying, l.config.Prefix+"/"+lockstep.EscapeSegment(job), lockstep.Try(), lockstep.MinHold(minHold))
	if err != nil {
		return nil, l.skip(ctx, job, err)
	}
	r := &run{locker: l, job: job, lock: lock, end: end, nextAt: nextAt}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.runs[job] = r
	return r, nil
}

// hold acquires a lock through Do, whose work lasts until end is called. Closing the client thus does not release it.
func (l *Locker) hold(ctx context.Context, name string, options ...lockstep.Option) (lock *lockstep.Lock, end func(), err error) {
	granted := make(chan *lockstep.Lock)
	ended := make(chan struct{})
	result := make(chan error, 1)
	go func() {
		result <- l.client.Do(ctx, name, func(_ context.Context, lock *lockstep.Lock) error {
			granted <- lock
			<-ended
			return nil
		}, options...)
	}()
	select {
	case lock := <-granted:
		return lock, sync.OnceFunc(func() { close(ended) }), nil
	case err := <-result:
		return nil, nil, err
	}
}

// skip logs an unexpected error, because gocron discards it unless the job has a listener.
func (l *Locker) skip(ctx context.Context, job string, err error) error {
	var busy *lockstep.BusyError
	// After a restore, a lock is busy although no other replica runs the job.
	isExpected := errors.As(err, &busy) && busy.GraceLeft == 0
	if ctx.Err() == nil && !isExpected {
		l.logger.WarnContext(ctx, "gocronlock: skipped a run", "job", job, "error", err)
		// A locker has no Close that could do this.
		l.logger.Flush()
	}
	return fmt.Errorf("gocronlock: job %q: %w", job, err)
}

func (l *Locker) isTooSoon(job string) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	r := l.runs[job]
	return r != nil && time.Now().Before(r.nextAt)
}

// start returns the lock of a job's latest run, or nil. It returns each lock once, so two runs never share a fence.
func (l *Locker) start(job string) *lockstep.Lock {
	l.mu.Lock()
	defer l.mu.Unlock()
	r := l.runs[job]
	if r == nil || r.isStarted {
		return nil
	}
	r.isStarted = true
	return r.lock
}

func (l *Locker) forget(r *run) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.runs[r.job] == r {
		delete(l.runs, r.job)
	}
}

// A run is a gocron.Lock.
type run struct {
	locker *Locker
	job    string
	lock   *lockstep.Lock
	// end tells the client that the job has returned.
	end func()
	// nextAt is the earliest end of the minimum hold.
	nextAt time.Time
	// isStarted needs the locker's mutex.
	isStarted bool
}

// Unlock releases the lock. gocron discards the error, but the client logs a loss and reports it to its listener.
func (r *run) Unlock(ctx context.Context) error {
	r.end()
	time.AfterFunc(time.Until(r.nextAt), func() { r.locker.forget(r) })
	ctx, cancel := context.WithTimeout(ctx, unlockTimeout)
	defer cancel()
	return r.lock.Release(ctx)
}
