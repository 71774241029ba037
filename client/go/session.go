// Sessions. A session's keep-alives renew all of its locks, and reveal those that were revoked.

package lockstep

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

var errSessionEnded = errors.New("the cluster expired or revoked this client's locks")

type session struct {
	// lifetime outlasts a close of the client while blocks use the session.
	*lifetime
	client    *Client
	namespace string
	// isPrivate means that the session belongs to one partition worker, whose locks have no lock-delay.
	isPrivate bool
	// handle is a secret, and id is public.
	handle, id string
	ttl        time.Duration
	// delayedClaims counts the claims with a lock-delay that the cluster may have, whether held, awaited or being dropped.
	delayedClaims atomic.Int32
	// window limits the acquires in transit, and drops limits the releases and cancels.
	window *window
	drops  semaphore
	// acquires and releases make the first attempts of those calls.
	acquires, releases *batcher
	// renewed signals a successful keep-alive.
	renewed chan struct{}
	// releasing ends with the session and the blocks that keep it, or a little later if the cluster ended it. Each release
	// that is in flight can then learn from its own reply whether it came too late.
	releasing    context.Context
	endReleasing context.CancelFunc
	// keeping ends with the last block of a lost session, and unclosed when close returns.
	keeping, unclosed    context.Context
	endKeeping, onClosed context.CancelFunc
	isRenewedAfterLoss   atomic.Bool
	// hasEndedFirst means that the session ended before the client was closed.
	hasEndedFirst atomic.Bool

	// claims counts the holds, waits, and unconfirmed releases and cancels. The client's mutex guards it and the next fields.
	claims int
	// usedAt is when claims last fell to 0.
	usedAt time.Time
	// isExtra means that the session only widens its namespace's window. It took its latest acquire at admittedAt, and takes
	// no more if isDraining.
	isExtra, isDraining bool
	admittedAt          time.Time
	// blocks counts the locks whose block has not ended. The client's mutex guards it.
	blocks int

	// changes is the latest change counter. The cluster increments it when it revokes a lock or asks for its release.
	changes atomic.Uint64

	mu    sync.Mutex
	locks map[uint64]*claim
	// pending counts the acquires of each name that have no outcome yet.
	pending map[string]pendingAcquires
}

type pendingAcquires struct {
	total, shared int
}

// openSession completes and sends r, whose name is the namespace.
func (c *Client) openSession(ctx context.Context, r *request) (*session, error) {
	var reply struct {
		validity
		Session string `json:"session"`
		ID      string `json:"session_id"`
		TTLMS   int64  `json:"ttl_ms"`
	}
	r.method = methodOpenSession
	r.body = fields{"namespace": r.name, "client_id": c.id, "ttl_ms": toMillis(c.ttl)}
	r.onRefused = c.onSessionRefused
	if err := c.transport.call(ctx, r, &reply); err != nil {
		return nil, err
	}
	if reply.ValidMS == nil {
		return nil, fmt.Errorf("%w: %w", ErrUnavailable, errNotProxy)
	}
	ttl := millis(reply.TTLMS)
	s := &session{
		lifetime:  newLifetime(c.cleanup, fmt.Errorf("it could not be renewed within its TTL of %v", ttl)),
		client:    c,
		namespace: r.name,
		handle:    reply.Session,
		id:        reply.ID,
		ttl:       ttl,
		drops:     make(semaphore, transitMax),
		acquires:  newBatcher(c.transport, methodAcquireBatch),
		releases:  newBatcher(c.transport, methodReleaseBatch),
		renewed:   make(chan struct{}, 1),
		usedAt:    time.Now(),
		locks:     map[uint64]*claim{},
		pending:   map[string]pendingAcquires{},
	}
	s.releasing, s.endReleasing = context.WithCancel(c.cleanup)
	s.keeping, s.endKeeping = context.WithCancel(s.releasing)
	s.unclosed, s.onClosed = context.WithCancel(context.Background())
	s.onEnd = func(error) { s.hasEndedFirst.Store(!isDone(c.open.Done())) }
	s.window = newWindow(s.barrier)
	s.confirm = s.renew
	s.setbacks = &c.setbacks
	s.extend(r.sentAt, reply.validity)
	return s, nil
}

// openPrivateSession opens a session that other acquires do not use. The returned function closes it, and waits up to
// closeTimeout for the cluster.
func (c *Client) openPrivateSession(ctx context.Context, namespace string) (*session, func(), error) {
	if err := c.enter(); err != nil {
		return nil, nil, err
	}
	defer c.tasks.Done()
	ctx, cancel := join(ctx, c.open)
	defer cancel()
	s, err := c.openSession(ctx, &request{name: namespace})
	if err != nil {
		return nil, nil, err
	}
	s.isPrivate = true
	c.spawn(func() {
		s.keepAlive()
		s.close()
	})
	return s, func() {
		s.end(ErrReleased)
		sleep(s.unclosed, closeTimeout)
	}, nil
}

// call sends a request of this session, and ends the session if the cluster has.
func (s *session) call(ctx context.Context, r *request, reply any) error {
	r.session = s.handle
	err := s.client.transport.call(ctx, r, reply)
	if endsSession(err) {
		s.end(errSessionEnded)
	}
	return err
}

// callToDrop sends a release or cancel. A burst of them takes turns, so that it does not delay a keep-alive.
func (s *session) callToDrop(r *request, reply any) error {
	if err := s.drops.enter(s.releasing); err != nil {
		return err
	}
	defer s.drops.leave()
	return s.call(s.releasing, r, reply)
}

// barrier cancels an unused request id. That goes through the log like an acquire, and changes no lock.
func (s *session) barrier() {
	_ = s.callToDrop(&request{method: methodCancel, name: s.namespace, id: s.window.lastRequestID.Add(1)}, nil)
}

// keepAlive renews the session until it ends or is idle.
func (s *session) keepAlive() {
	go s.followRenewals()
	// A slow listener can delay this goroutine, but must not delay the news of a loss.
	context.AfterFunc(s.ctx, s.loseLocks)
	defer context.AfterFunc(s.client.open, s.onClientClosed)()
	// The next keep-alive is due when a third of the TTL has been used.
	for sleep(s.ctx, max(s.remaining()-s.ttl*2/3, s.ttl/20)) {
		if s.err() == nil {
			s.renew()
		}
	}
}

func (s *session) renew() {
	var reply struct {
		validity
		Changes uint64 `json:"change_counter,string"`
	}
	r := &request{method: methodKeepAlive, name: s.namespace}
	if err := s.call(s.ctx, r, &reply); err != nil {
		if s.err() == nil {
			s.client.transport.onRetry(s.ctx, r, err)
		}
		return
	}
	s.extend(r.sentAt, reply.validity)
	s.changes.Store(reply.Changes)
	select {
	case s.renewed <- struct{}{}:
	default:
	}
}

// followRenewals has its own goroutine, because a keep-alive must not wait for a read, or for the mutexes of the callers.
func (s *session) followRenewals() {
	for {
		select {
		case <-s.renewed:
			s.client.endIfIdle(s)
			s.checkLocks()
		case <-s.ctx.Done():
			return
		}
	}
}

// checkLocks reads the session if it has changed, and notifies the locks that were revoked or asked to release.
func (s *session) checkLocks() {
	// Only locks that were granted before the read is sent can be compared with it.
	var outdated []*claim
	changes := s.changes.Load()
	s.mu.Lock()
	for _, claim := range s.locks {
		if claim.changes != changes {
			outdated = append(outdated, claim)
		}
	}
	s.mu.Unlock()
	if len(outdated) == 0 {
		return
	}

	claims, err := s.readClaims(s.ctx)
	if err != nil {
		return // The next keep-alive tries again.
	}
	requested := map[uint64]bool{}
	for _, claim := range claims {
		requested[claim.RequestID] = claim.ReleaseRequested
	}
	for _, claim := range outdated {
		claim.changes = changes
		if isRequested, isHeld := requested[claim.requestID]; !isHeld {
			claim.onEnded()
		} else if isRequested {
			claim.lock.requestRelease()
		}
	}
}

// A claimState is a hold or wait as the cluster reports it.
type claimState struct {
	RequestID uint64 `json:"request_id,string"`
	// Token is 0 for a wait.
	Token            uint64 `json:"token,string"`
	ReleaseRequested bool   `json:"release_requested"`
}

func (s *session) readClaims(ctx context.Context) ([]claimState, error) {
	var reply struct {
		Claims []claimState `json:"claims"`
	}
	err := s.call(ctx, &request{method: methodGetSession, name: s.namespace}, &reply)
	return reply.Claims, err
}

// closeRetryMax limits the retries of a close. Sessions do not expire while the cluster is down, so one that is left open
// would keep its locks for about a TTL after the outage.
const closeRetryMax = time.Hour

// close ends the session in the cluster, which frees its locks and waits at once. A lost one first waits for its blocks.
func (s *session) close() {
	defer s.onClosed()
	s.end(ErrClosed) // Stops the timer, which the end of the client's context does not.
	s.loseLocks()
	if s.err() == s.expired {
		s.keepForBlocks()
	}
	if s.err() == errSessionEnded {
		time.AfterFunc(releaseTimeout, s.endReleasing)
	} else {
		s.endReleasing()
	}
	ctx, cancel := context.WithTimeout(s.client.cleanup, closeRetryMax)
	defer cancel()
	if s.mustExpire() {
		// The renewals have postponed the expiry, and with it the start of the lock-delay.
		if s.isRenewedAfterLoss.Load() {
			s.expire(ctx)
		}
		return
	}
	// An expiry would start the lock-delay of a lock that was released in time, or whose grant was never used.
	if s.err() == s.expired && s.hasEndedFirst.Load() && s.delayedClaims.Load() == 0 {
		s.expire(ctx)
	}
	// After a failure, the session expires instead.
	_ = s.call(ctx, &request{method: methodCloseSession, name: s.namespace}, nil)
}

// expire has the cluster record the session's locks as expired, and not as closed.
func (s *session) expire(ctx context.Context) {
	_ = s.call(ctx, &request{method: methodExpireSession, name: s.namespace, isOptional: true}, nil)
}

func (s *session) listClaims() []*claim {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Collect(maps.Values(s.locks))
}

// mustExpire reports whether closing the session would cancel the lock-delay of a lost lock or set.
func (s *session) mustExpire() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, claim := range s.locks {
		if claim.lock.mustExpire() || claim.lock.owesSetDelay() {
			return true
		}
	}
	return false
}

// lockErr returns why the session's locks are invalid, or nil.
func (s *session) lockErr() error {
	err := s.err()
	if err == nil && isDone(s.client.open.Done()) {
		return ErrClosed
	}
	return err
}

// loseLocks passes the end of the session, or the close of the client, on to the locks.
func (s *session) loseLocks() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, claim := range s.locks {
		claim.lock.lose(s.lockErr())
	}
}
