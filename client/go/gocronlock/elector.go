// One leader for all runs.

package gocronlock

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/go-co-op/gocron/v2"

	"lockstep"
	"lockstep/internal/adapter"
	"lockstep/internal/logqueue"
)

// retryDelay follows an error that ends a campaign, such as a missing permission.
const retryDelay = 10 * time.Second

// graceCheckInterval is the shortest time between two checks for a post-restore grace period.
const graceCheckInterval = time.Minute

// ErrNotLeader means that this replica must not run jobs now.
var ErrNotLeader = errors.New("gocronlock: this replica is not the leader")

var errStillRunning = fmt.Errorf("%w: its previous run has not ended, or another job has the same name", lockstep.ErrBusy)

// ElectorConfig has the settings of an [Elector].
type ElectorConfig struct {
	// Name is the election's lock, such as /ls/shop/scheduler. It is required.
	Name string
	// MaxSkew is how far apart the replicas' ticks can be. A new leader skips its ticks for this long, because the previous
	// leader may have run them. The default is 3 s.
	MaxSkew time.Duration
	// Logger receives warnings about failed campaigns, revoke requests, the grace period after a restore, and each run that
	// is skipped because another of its name continues. The default is [slog.Default].
	Logger *slog.Logger
}

// An Elector is a [gocron.Elector]. It leads until it is closed or loses its lock, and campaigns again after a loss. It only
// logs a revoke request, because gocron does not tell an elector whether a job is running.
//
// If its client is closed first, the cluster keeps the lock until the runs of [Elector.NewJob] have returned. If
// [Elector.IsLeader] has ever succeeded for another job or caller, it keeps the lock until [Elector.Close].
type Elector struct {
	config ElectorConfig
	logger *logqueue.Logger
	// open ends when the elector is closed.
	open    context.Context
	stop    context.CancelFunc
	stopped chan struct{}
	// skipped signals that a run was skipped.
	skipped chan struct{}
	// term is nil unless this replica has led for MaxSkew.
	term atomic.Pointer[lockstep.Lock]
	// running is read-locked during each run of NewJob.
	running sync.RWMutex
	// untracked counts the runs that IsLeader has allowed, less those of NewJob. gocron does not say when they end.
	untracked atomic.Int64
	// active has the names of the running jobs. gocron's singleton mode forgets a run when its job is removed, or when
	// stopping it times out.
	active sync.Map
}

// NewElector campaigns in the background until [Elector.Close], through outages. It fails with [lockstep.ErrInvalid].
// A later error, such as [lockstep.ErrDenied], is logged and retried every 10 s.
func NewElector(client *lockstep.Client, config ElectorConfig) (*Elector, error) {
	if !isLockName(config.Name) {
		return nil, fmt.Errorf("gocronlock: %w: Name must be UTF-8 of the form /ls/NAMESPACE/PATH, got %q", lockstep.ErrInvalid, config.Name)
	}
	if config.MaxSkew < 0 {
		return nil, fmt.Errorf("gocronlock: %w: MaxSkew must be positive, got %v", lockstep.ErrInvalid, config.MaxSkew)
	}
	config.MaxSkew = cmp.Or(config.MaxSkew, 3*time.Second)
	logger := logqueue.New(cmp.Or(config.Logger, slog.Default()))
	open, stop := context.WithCancel(context.Background())
	e := &Elector{config: config, logger: logger, open: open, stop: stop, stopped: make(chan struct{}), skipped: make(chan struct{}, 1)}
	go e.reportGracePeriod(client)
	go e.campaign(client)
	return e, nil
}

// IsLeader returns nil if this replica may run jobs and its fence is valid, and otherwise [ErrNotLeader]. It never blocks.
func (e *Elector) IsLeader(context.Context) error {
	// Counting first ensures that a close of the client either sees this run or prevents it.
	e.untracked.Add(1)
	_, err := e.currentTerm()
	if err != nil {
		e.untracked.Add(-1)
	}
	return err
}

// NewJob adds a job whose work receives the leader's lock. The scheduler should have this elector, or else the runs of
// other replicas fail with [ErrNotLeader]. It fails with [lockstep.ErrInvalid] or gocron's error.
//
// All runs of a term have the same fence, so by default a tick is skipped while the previous run continues. The name must
// be unique. A run that gocron starts while another of that name continues is logged, and fails with [lockstep.ErrBusy]
// without calling work.
func (e *Elector) NewJob(scheduler gocron.Scheduler, name string, schedule gocron.JobDefinition, work Work, options ...gocron.JobOption) (gocron.Job, error) {
	if name == "" || work == nil {
		return nil, errIncompleteJob
	}
	task := gocron.NewTask(func(ctx context.Context) error {
		e.running.RLock()
		defer e.running.RUnlock()
		e.untracked.Add(-1)
		lock, err := e.currentTerm()
		if err != nil {
			return err
		}
		if _, isActive := e.active.LoadOrStore(name, nil); isActive {
			// gocron discards the error unless the job has a listener.
			e.logger.WarnContext(ctx, "gocronlock: skipped a run", "job", name, "error", errStillRunning)
			return fmt.Errorf("gocronlock: job %q: %w", name, errStillRunning)
		}
		defer e.active.Delete(name)
		return work.run(ctx, lock)
	})
	defaults := []gocron.JobOption{gocron.WithName(name), gocron.WithSingletonMode(gocron.LimitModeReschedule)}
	return scheduler.NewJob(schedule, task, slices.Concat(defaults, options)...)
}

// Close waits for the runs of [Elector.NewJob], and then resigns. Shut the scheduler down first, which cancels them and
// waits for other jobs. If Shutdown or an earlier StopJobs has failed, those may still be running, so close only the client.
func (e *Elector) Close() {
	e.running.Lock()
	e.stop()
	e.running.Unlock()
	<-e.stopped
	e.logger.Flush()
}

func (e *Elector) currentTerm() (*lockstep.Lock, error) {
	lock := e.term.Load()
	if lock == nil || e.open.Err() != nil {
		select {
		case e.skipped <- struct{}{}:
		default:
		}
		return nil, ErrNotLeader
	}
	if _, err := lock.Fence(); err != nil {
		return nil, fmt.Errorf("%w: %w", ErrNotLeader, err)
	}
	return lock, nil
}

func (e *Elector) campaign(client *lockstep.Client) {
	defer close(e.stopped)
	for {
		err := client.Lead(adapter.DeclineRequests(e.open), e.config.Name, "", func(_ context.Context, lock *lockstep.Lock) error {
			return e.lead(lock)
		})
		if e.open.Err() != nil || errors.Is(err, lockstep.ErrClosed) {
			return
		}
		e.logger.Warn("gocronlock: cannot campaign, so this replica runs no jobs", "name", e.config.Name, "error", err)
		select {
		case <-time.After(retryDelay):
		case <-e.open.Done():
			return
		}
	}
}

// reportGracePeriod explains the runs that are skipped after a restore, when no replica can be elected.
func (e *Elector) reportGracePeriod(client *lockstep.Client) {
	var checkedAt time.Time
	for {
		select {
		case <-e.skipped:
		case <-e.stopped:
			return
		}
		if time.Since(checkedAt) < graceCheckInterval {
			continue
		}
		checkedAt = time.Now()
		if info, err := client.Get(e.open, e.config.Name); err == nil && info.GraceLeft > 0 {
			busy := &lockstep.BusyError{GraceLeft: info.GraceLeft}
			e.logger.Warn("gocronlock: no replica can be elected, so no jobs run", "name", e.config.Name, "error", busy)
		}
	}
}

func (e *Elector) lead(lock *lockstep.Lock) error {
	defer e.term.Store(nil)
	settled := time.After(e.config.MaxSkew)
	requested := lock.ReleaseRequested()
	for {
		select {
		case <-settled:
			e.term.Store(lock)
		case <-requested:
			requested = nil
			e.logger.Warn("gocronlock: asked to resign, but a job may be running; restart this replica instead", "name", e.config.Name)
		case <-lock.Context().Done():
			if errors.Is(lock.Err(), lockstep.ErrClosed) {
				e.awaitRuns()
			}
			return lock.Err()
		case <-e.open.Done():
			return nil
		}
	}
}

// awaitRuns makes a closed client keep the lock for as long as a job may be running.
func (e *Elector) awaitRuns() {
	e.running.Lock()
	hasUntracked := e.untracked.Load() > 0
	e.running.Unlock()
	if hasUntracked {
		<-e.open.Done()
	}
}
