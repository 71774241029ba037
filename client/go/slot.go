// A worker's claims on NAME/partitions. Each has a goroutine that waits for a slot, runs its work and releases it.

package lockstep

import (
	"context"
	"errors"
	"slices"
	"time"
)

const (
	slotWaitsMax = 32
	// cleanupTimeout is how long cancelled work may run without a warning.
	cleanupTimeout = 2 * time.Second
	// overdueDelay lets work that was cancelled together share one warning.
	overdueDelay = 100 * time.Millisecond
)

type slot struct {
	ctx    context.Context
	cancel context.CancelCauseFunc
}

// update makes a change under the mutex, and then adjusts the slots to the quota.
func (m *membership) update(change func()) {
	m.mu.Lock()
	defer m.mu.Unlock()
	change()
	if m.member == nil || m.member.Err() != nil || m.staying.Err() != nil {
		return
	}
	for len(m.waiting)+len(m.running) > m.quota {
		candidates := m.waiting
		if len(candidates) == 0 {
			candidates = m.running
		}
		m.stop(candidates[len(candidates)-1])
	}
	if len(m.waiting) == 0 {
		m.acquireStall.end()
	}
	for len(m.waiting)+len(m.running)+len(m.stopping) < m.quota && len(m.waiting) < slotWaitsMax {
		s := &slot{}
		s.ctx, s.cancel = context.WithCancelCause(m.staying)
		m.waiting = append(m.waiting, s)
		m.slots.Add(1)
		go m.runSlot(s)
	}
}

// stop cancels a wait or its work. It needs the mutex.
func (m *membership) stop(s *slot) {
	s.cancel(ErrReleaseRequested)
	if !s.removeFrom(&m.waiting) && s.removeFrom(&m.running) {
		m.stopping = append(m.stopping, s)
	}
}

// removeFrom reports whether the slot was in the list.
func (s *slot) removeFrom(list *[]*slot) bool {
	i := slices.Index(*list, s)
	if i >= 0 {
		*list = slices.Delete(*list, i, i+1)
	}
	return i >= 0
}

func (m *membership) runSlot(s *slot) {
	defer m.slots.Done()
	defer m.update(func() {
		m.stop(s)
		s.removeFrom(&m.stopping)
	})
	lock := m.waitForSlot(s)
	if lock == nil {
		return
	}
	defer lock.startRelease()
	m.update(func() {
		m.acquireStall.end()
		if s.removeFrom(&m.waiting) {
			m.running = append(m.running, s)
		}
	})
	defer context.AfterFunc(lock.Context(), func() { s.cancel(lock.Err()) })()
	defer context.AfterFunc(lock.releaseRequested, func() { s.cancel(ErrReleaseRequested) })()
	working, onReturn := context.WithCancel(context.Background())
	defer onReturn()
	defer context.AfterFunc(s.ctx, func() {
		m.update(func() { m.stop(s) })
		if sleep(working, cleanupTimeout) {
			m.onOverdue(lock.Slot())
		}
	})()
	m.repeatWork(s.ctx, &Partition{lock, m.count})
}

// waitForSlot returns nil if the wait is cancelled.
func (m *membership) waitForSlot(s *slot) *Lock {
	onRetry := func(err error) {
		// Under the mutex, a wait that was cancelled cannot begin a stall that nothing would end.
		m.update(func() {
			if s.ctx.Err() == nil {
				m.onAcquireFailed(err)
			}
		})
	}
	for attempt := 1; s.ctx.Err() == nil; attempt++ {
		lock, err := m.acquire(s.ctx, partitionsSuffix, onRetry, Semaphore(m.count), Value(m.address))
		switch {
		case err == nil:
			return lock
		case s.ctx.Err() != nil:
		case isPermanent(err):
			m.leave(err)
		default:
			m.client.transport.onRetry(s.ctx, &request{method: methodAcquire, name: m.name, onRetry: onRetry}, err)
			sleep(s.ctx, backoff(attempt, time.Second))
		}
	}
	return nil
}

// repeatWork runs no work for a grant that has raced its cancel.
func (m *membership) repeatWork(ctx context.Context, p *Partition) {
	// A loss or a shutdown can be visible to the work before it has reached ctx.
	mustRun := func() bool { return m.staying.Err() == nil && ctx.Err() == nil && p.Err() == nil }
	var restarts restartBackoff
	for mustRun() {
		startedAt := time.Now()
		// As in Lead, each call's context ends when it returns, which stops any goroutines that it has started.
		call, cancel := context.WithCancel(ctx)
		err := m.work(call, p)
		cancel()
		isCancellation := errors.Is(err, ctx.Err()) || errors.Is(err, context.Cause(ctx)) || errors.Is(err, ErrLost)
		if mustRun() {
			delay := restarts.next(time.Since(startedAt))
			m.warn("work ended, restarting it", "partition", p.Index(), "delay", delay, "error", err)
			sleep(ctx, delay)
		} else if err != nil && !isCancellation {
			m.warn("work failed while stopping", "partition", p.Index(), "error", err)
		}
	}
}

func (m *membership) onOverdue(index int) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.overdue = append(m.overdue, index); len(m.overdue) == 1 {
		time.AfterFunc(overdueDelay, m.logOverdue)
	}
}

func (m *membership) logOverdue() {
	m.mu.Lock()
	indexes := m.overdue
	m.overdue = nil
	m.mu.Unlock()
	slices.Sort(indexes)
	m.warn("work is still running 2 s after it was asked to stop", "partitions", indexes)
}
