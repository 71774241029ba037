// One stay of a worker in a worker pool, with a private session and a watch.
//
// The hold on NAME/members is never released by itself. Closing the session ends it together with any slot or wait in
// flight, so no slot outlives its membership.

package lockstep

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"
)

// publishInterval is the shortest time between two changes of the list of stuck work.
const publishInterval = time.Second

var (
	errMembershipEnded = errors.New("the worker's membership has ended")
	errStalled         = errors.New("the worker has been stalled for one TTL")
)

type membership struct {
	client     *Client
	name       string
	count      int
	config     WorkerConfig
	supervisor *supervisor
	warn       warnFunc

	// staying is the parent of all waits and work, so leave cancels them with its cause.
	staying context.Context
	leave   context.CancelCauseFunc
	// slots counts the goroutines of the claims.
	slots                    sync.WaitGroup
	watchStall, acquireStall stall

	mu sync.Mutex
	// session and member are each set once, while joining.
	session *session
	member  *Lock
	// isListed means that a view has had this worker's hold.
	isListed                    bool
	hasLoggedCount, hasLoggedID bool
	quota                       int
	// Each list ends with its newest slot.
	waiting, running, stopping []*slot
}

// run returns why the worker has left, once it has no claims. The work of lost slots may still be running.
func (m *membership) run(ctx context.Context) error {
	m.staying, m.leave = context.WithCancelCause(ctx)
	defer m.leave(nil)
	// The watch continues while the worker leaves, because it reveals a loss sooner than a keep-alive does.
	watching, stopWatching := context.WithCancel(context.WithoutCancel(ctx))
	defer stopWatching()
	hasView := make(chan struct{})
	go m.watch(watching, sync.OnceFunc(func() { close(hasView) }))
	select {
	case <-hasView:
	case <-m.staying.Done():
		return context.Cause(m.staying)
	}

	namespace, _ := namespaceOf(m.name)
	session, closeSession, err := m.client.openPrivateSession(m.staying, namespace)
	if err != nil {
		return annotate("join", m.name, err)
	}
	defer closeSession()
	m.update(func() { m.session = session })
	// The end of the session invalidates every fence and closes it, even if work is stuck.
	context.AfterFunc(session.ctx, func() {
		m.leave(fmt.Errorf("lockstep: %q: %w: %w", m.name, ErrLost, session.err()))
	})

	value := memberValue{count: m.count, id: m.config.ID, stuck: m.supervisor.stuckIndexes()}
	member, err := m.acquire(m.staying, membersSuffix, nil, Shared(), Value(value.String()))
	if err != nil {
		return err
	}
	defer member.markReleased()
	context.AfterFunc(member.Context(), func() {
		if err := member.Err(); errors.Is(err, ErrClosed) {
			m.leave(err) // The session ends with its last block.
		} else {
			session.end(errMembershipEnded)
		}
	})
	context.AfterFunc(member.releaseRequested, func() { m.leave(ErrReleaseRequested) })
	m.update(func() { m.member = member })
	go m.publish(value)

	<-m.staying.Done()
	m.update(func() { m.quota = 0 }) // No slot is added after this.
	m.slots.Wait()
	return context.Cause(m.staying)
}

// acquire waits for one of the pool's locks, in the private session only.
func (m *membership) acquire(ctx context.Context, suffix string, onRetry func(error), options ...Option) (*Lock, error) {
	once := func(ctx context.Context, _ string, r *request) (*Lock, error) {
		r.onRetry = onRetry
		if err := m.client.reserveIn(ctx, m.session); err != nil {
			return nil, err
		}
		return m.session.acquire(ctx, r)
	}
	return m.client.acquire(ctx, m.name+suffix, newSettings(options), once)
}

// publish keeps the value of NAME/members current, with one update in flight. It continues after a close of the client, so
// that the other workers take the free slots while some work is stuck.
func (m *membership) publish(value memberValue) {
	held, leaving := m.session.ctx, m.staying.Done()
	published := value.String()
	for {
		select {
		case <-held.Done():
			return
		case <-leaving:
			leaving = nil
			value.isLeaving = true
		case <-time.After(publishInterval):
			value.stuck = m.supervisor.stuckIndexes()
		}
		if text := value.String(); text != published {
			published = text
			ctx, cancel := context.WithTimeout(held, m.client.callTimeout)
			if m.member.claim.setValue(ctx, text) != nil {
				published = "" // The cluster may have either value.
			}
			cancel()
		}
	}
}

func (m *membership) watch(ctx context.Context, afterView func()) {
	members := holdSet{}
	w := &watcher{name: m.name + membersSuffix, skipsResume: true, onRetry: m.onWatchFailed}
	w.yield = func(batch Batch, err error) bool {
		switch {
		case err == nil:
			m.watchStall.end()
			members.apply(batch, w.name)
			m.update(func() { m.onView(workersOf(members)) })
			afterView()
		case isPermanent(err):
			m.leave(err)
		case ctx.Err() == nil:
			m.client.transport.onRetry(ctx, w.request(), err)
		}
		return true
	}
	for attempt := 1; m.staying.Err() == nil; attempt++ {
		m.client.watch(ctx, w)
		sleep(m.staying, backoff(attempt, time.Second))
	}
}

// onView needs the mutex.
func (m *membership) onView(workers []worker) {
	own := slices.IndexFunc(workers, func(w worker) bool { return m.session != nil && w.Session == m.session.id })
	if own < 0 {
		if m.isListed {
			m.session.end(errMembershipEnded)
		}
		return
	}
	m.isListed = true
	m.quota = workers[own].quota
	other := slices.IndexFunc(workers[:own], func(w worker) bool { return w.count != m.count })
	if other >= 0 && !m.hasLoggedCount {
		m.hasLoggedCount = true
		go m.warn("waiting for earlier workers with another count to leave", "count", m.count, "other_count", workers[other].count)
	}
	twin := slices.IndexFunc(workers[:own], func(w worker) bool { return w.id != "" && w.id == m.config.ID })
	if twin >= 0 && !m.hasLoggedID {
		m.hasLoggedID = true
		go m.warn("waiting for an earlier worker with the same id to leave or expire", "id", m.config.ID, "other_client", workers[twin].ClientID)
	}
}

func (m *membership) onWatchFailed(err error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.member != nil {
		m.watchStall.begin(m.staying, m.session.ttl, func(context.Context) {
			m.leave(fmt.Errorf("%w: cannot watch the other workers: %v", errStalled, err))
		})
	}
}

func (m *membership) onAcquireFailed(err error) {
	m.acquireStall.begin(m.staying, m.session.ttl, func(stalled context.Context) {
		// A retry that has reached the queue gets no reply for 10 s, so only a read can confirm it.
		ctx, cancel := context.WithTimeout(stalled, m.session.ttl)
		defer cancel()
		claims, _ := m.session.readClaims(ctx)
		isQueued := slices.ContainsFunc(claims, func(c claimState) bool { return c.Token == 0 })
		if !isQueued && stalled.Err() == nil {
			m.leave(fmt.Errorf("%w: cannot acquire partitions: %v", errStalled, err))
		}
		m.acquireStall.end()
	})
}

// A stall times a series of failures. The quotas add up to exactly the count, so a stalled worker must leave, or its
// share would stay unowned.
type stall struct {
	mu sync.Mutex
	// cancel is nil between stalls.
	cancel context.CancelFunc
}

// begin starts a stall, unless there is one. onTimeout gets a context that ends with the stall.
func (s *stall) begin(ctx context.Context, timeout time.Duration, onTimeout func(context.Context)) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.cancel == nil {
		ctx, s.cancel = context.WithCancel(ctx)
		go func() {
			if sleep(ctx, timeout) {
				onTimeout(ctx)
			}
		}()
	}
}

func (s *stall) end() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.cancel != nil {
		s.cancel()
		s.cancel = nil
	}
}
