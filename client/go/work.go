// The work of one call of Partitions. It can outlast its slot, and its membership.

package lockstep

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"time"
)

const (
	// cleanupTimeout is how long cancelled work may run before it is stuck.
	cleanupTimeout = 2 * time.Second
	// stuckLogDelay lets work that was cancelled together share one warning.
	stuckLogDelay = 100 * time.Millisecond
)

type warnFunc func(message string, attributes ...any)

// A supervisor runs and restarts the work, never twice at a time for one index.
type supervisor struct {
	work func(context.Context, *Partition) error
	warn warnFunc
	// turns has one permit per index.
	turns                  []semaphore
	tasks                  sync.WaitGroup
	failures, stopFailures failureLog

	mu    sync.Mutex
	stuck map[int]bool
	// unlogged has the indexes for the next warning about stuck work.
	unlogged []int
}

func newSupervisor(count int, work func(context.Context, *Partition) error, warn warnFunc) *supervisor {
	s := &supervisor{
		work:         work,
		warn:         warn,
		failures:     failureLog{warn: warn, message: "work ended, restarting it"},
		stopFailures: failureLog{warn: warn, message: "work failed while stopping"},
		stuck:        map[int]bool{},
	}
	for range count {
		s.turns = append(s.turns, make(semaphore, 1))
	}
	return s
}

// start runs a partition's work for as long as mustRun returns true. The result is closed when the work has returned
// for the last time, or will never start. The caller must then end ctx.
func (s *supervisor) start(ctx context.Context, p *Partition, mustRun func() bool) <-chan struct{} {
	working, onReturn := context.WithCancel(context.Background())
	s.tasks.Add(1)
	go func() {
		defer s.tasks.Done()
		turn := s.turns[p.Index()]
		if turn.enter(ctx) != nil {
			onReturn()
			return
		}
		defer turn.leave()
		go func() {
			defer onReturn()
			s.repeat(ctx, p, mustRun)
		}()
		<-ctx.Done()
		if sleep(working, cleanupTimeout) {
			s.onStuck(p.Index())
			<-working.Done()
			s.onUnstuck(p.Index())
		}
	}()
	return working.Done()
}

func (s *supervisor) repeat(ctx context.Context, p *Partition, mustRun func() bool) {
	var restarts restartBackoff
	for mustRun() {
		startedAt := time.Now()
		// As in Lead, each call's context ends when it returns, which stops any goroutines that it has started.
		call, cancel := context.WithCancel(ctx)
		err := s.work(call, p)
		cancel()
		isCancellation := errors.Is(err, ctx.Err()) || errors.Is(err, context.Cause(ctx)) || errors.Is(err, ErrLost)
		if mustRun() {
			s.failures.add(p.Index(), err)
			sleep(ctx, restarts.next(time.Since(startedAt)))
		} else if err != nil && !isCancellation {
			s.stopFailures.add(p.Index(), err)
		}
	}
}

// finish waits for all work, and logs the pending warnings.
func (s *supervisor) finish() {
	s.tasks.Wait()
	s.failures.finish()
	s.stopFailures.finish()
}

// stuckIndexes returns them in ascending order.
func (s *supervisor) stuckIndexes() []int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Sorted(maps.Keys(s.stuck))
}

func (s *supervisor) onStuck(index int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.stuck[index] = true
	if s.unlogged = append(s.unlogged, index); len(s.unlogged) == 1 {
		s.tasks.Add(1)
		time.AfterFunc(stuckLogDelay, s.logStuck)
	}
}

func (s *supervisor) onUnstuck(index int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.stuck, index)
}

func (s *supervisor) logStuck() {
	defer s.tasks.Done()
	s.mu.Lock()
	indexes := s.unlogged
	s.unlogged = nil
	s.mu.Unlock()
	slices.Sort(indexes)
	s.warn("work is still running 2 s after it was asked to stop", "partitions", indexes)
}

// A failureLog logs a first failure at once, and then one summary per logInterval while the failures continue.
type failureLog struct {
	warn    warnFunc
	message string

	mu sync.Mutex
	// period is nil if the next failure is logged at once.
	period      *time.Timer
	unlogged    int
	latestIndex int
	latestErr   error
}

func (l *failureLog) add(index int, err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.unlogged++
	l.latestIndex = index
	l.latestErr = err
	if l.period == nil {
		l.flush()
		l.period = time.AfterFunc(logInterval, l.onPeriodEnd)
	}
}

func (l *failureLog) onPeriodEnd() {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.unlogged == 0 {
		l.period = nil
		return
	}
	l.flush()
	l.period.Reset(logInterval)
}

func (l *failureLog) finish() {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.period != nil {
		l.period.Stop()
	}
	if l.unlogged > 0 {
		l.flush()
	}
}

// flush needs the mutex.
func (l *failureLog) flush() {
	l.warn(l.message, "failures", l.unlogged, "partition", l.latestIndex, "error", l.latestErr)
	l.unlogged = 0
}
