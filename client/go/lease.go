// Leases: locks that last for a fixed time, without a running process.

package lockstep

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"
	"time"
)

// leaseWaitMax is how long the cluster keeps a lease's wait without a request.
const leaseWaitMax = 30 * time.Second

var errLeaseExpired = errors.New("its lease expired")

// A Lease is a lock that lasts for its own TTL. Nothing renews it automatically, and it outlives its [Client] and its
// process. Its holder learns of a forced revoke only from [Lease.Renew] or [Lock.Release].
type Lease struct {
	*Lock
	// key is behind a pointer, so that printing a Lease does not reveal it.
	key *string
}

// AcquireLease waits for a lock like [Client.Acquire], and holds it for ttl, from 1 s to 24 h.
func (c *Client) AcquireLease(ctx context.Context, name string, ttl time.Duration, options ...Option) (*Lease, error) {
	if err := checkLeaseTTL(ttl); err != nil {
		return nil, annotate("acquire", name, err)
	}
	var lease *Lease
	_, err := c.acquire(ctx, name, newSettings(options), func(ctx context.Context, _ string, r *request) (_ *Lock, err error) {
		if lease, err = c.acquireLease(ctx, r, ttl); err != nil {
			return nil, err
		}
		return lease.Lock, nil
	})
	return lease, err
}

// acquireLease makes one acquire with a new key, and ends that key unless it returns the lease.
func (c *Client) acquireLease(ctx context.Context, r *request, ttl time.Duration) (*Lease, error) {
	var secret [16]byte
	if _, err := rand.Read(secret[:]); err != nil {
		return nil, err
	}
	key := hex.EncodeToString(secret[:])
	r.method = methodAcquireLease
	r.set("key", key)
	r.set("ttl_ms", toMillis(ttl))
	r.set("owner", c.id)

	var lease *Lease
	grant, err := poll(ctx, c.transport.call, r)
	if err == nil {
		lease, err = c.newLease(r.name, key, grant, r.lockDelay != 0)
	}
	if err != nil && r.needsCancel(err) {
		c.spawn(func() { _ = c.releaseLease(r.name, key, ttl) })
	}
	return lease, err
}

// ResumeLease returns the lease with this [Lease.Key], which another process may have acquired. It does not extend
// the lease. It fails with [ErrLost] if the lease has ended or the key is wrong, and otherwise like [Client.Get].
func (c *Client) ResumeLease(ctx context.Context, name, key string) (*Lease, error) {
	startedAt := time.Now()
	var lease *Lease
	grant, err := c.renewLease(ctx, name, key, 0)
	if err == nil {
		// The reply does not say whether the lease has a lock-delay, so assume one.
		lease, err = c.newLease(name, key, grant, true)
	}
	if err = annotate("resume", name, err); err != nil {
		c.reportAcquire(name, startedAt, nil, err)
		return nil, err
	}
	c.reportAcquire(name, startedAt, lease.Lock, nil)
	return lease, nil
}

func (c *Client) newLease(name, key string, g *grant, hasLockDelay bool) (*Lease, error) {
	if g.ValidMS == nil {
		return nil, fmt.Errorf("%w: %w", ErrUnavailable, errNotProxy)
	}
	l := &Lease{Lock: newLock(c, name, g, nil, errLeaseExpired), key: &key}
	l.hasLockDelay = hasLockDelay
	l.life.confirm = func() { _ = l.renew(context.Background(), 0) }
	l.sendRelease = func() error { return c.releaseLease(name, key, l.life.remaining()) }
	if err := l.Err(); err != nil {
		return nil, err
	}
	return l, nil
}

// Key returns the secret that proves ownership, for [Client.ResumeLease]. Keep it out of logs.
func (l *Lease) Key() string { return *l.key }

// Remaining returns the time until the lease expires, or 0 if [Lock.Fence] would fail.
func (l *Lease) Remaining() time.Duration {
	if l.check() != nil {
		return 0
	}
	return l.life.remaining()
}

// Renew makes the lease last for at least ttl from now, from 1 s to 24 h. It retries for up to [Config.CallTimeout].
// After [ErrLost], stop the work. After another error, the lease lasts as long as before.
func (l *Lease) Renew(ctx context.Context, ttl time.Duration) error {
	if err := cmp.Or(l.Err(), annotate("renew", l.name, checkLeaseTTL(ttl))); err != nil {
		return err
	}
	return l.renew(ctx, ttl)
}

// renew only reads the remaining time if ttl is 0.
func (l *Lease) renew(ctx context.Context, ttl time.Duration) error {
	ctx, cancel := join(ctx, l.Context())
	defer cancel()
	grant, err := l.client.renewLease(ctx, l.name, *l.key, ttl)
	if isEnded(err) {
		l.lose(err)
	} else if err == nil {
		l.update(grant)
	}
	return cmp.Or(l.Err(), annotate("renew", l.name, err))
}

func (c *Client) renewLease(ctx context.Context, name, key string, ttl time.Duration) (*grant, error) {
	if err := checkText("a lease's key", key); err != nil {
		return nil, err
	}
	var reply struct {
		Grant grant `json:"grant"`
	}
	r := &request{method: methodRenewLease, name: name, body: fields{"name": name, "key": key, "ttl_ms": toMillis(ttl)}}
	err := c.call(ctx, r, &reply)
	reply.Grant.sentAt = r.sentAt
	return &reply.Grant, err
}

// releaseLease ends a key. It retries for as long as the key could otherwise wait for or hold the lock.
func (c *Client) releaseLease(name, key string, ttl time.Duration) error {
	ctx, cancel := context.WithTimeoutCause(c.cleanup, leaseWaitMax+ttl, ErrUnavailable)
	defer cancel()
	var reply struct {
		Released bool `json:"released"`
	}
	r := &request{method: methodReleaseLease, name: name, body: fields{"name": name, "key": key}}
	if err := c.transport.call(ctx, r, &reply); err != nil {
		return err
	}
	if !reply.Released && !r.mayHaveExecuted {
		return errHoldEnded
	}
	return nil
}

func checkLeaseTTL(ttl time.Duration) error {
	return invalid(checkRange("a lease's TTL", ttl, time.Second, day))
}
