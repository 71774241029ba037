// Package lockstep is a client for the Lockstep lock service: locks, semaphores, leases, leader election and
// partitions. It uses the HTTP API of one or more proxies.
//
// [Client.Do] runs a function under a lock. The client renews the lock in the background, and cancels the function's
// context if the lock is lost.
//
// A process can pause, lose its lock, and resume in the middle of a write. Every grant therefore has a fence, a number
// that increases from one holder to the next. Send [Lock.Fence] with each write, and have the resource reject any
// fence below the highest that it has seen.
//
// Lock names have the form /ls/NAMESPACE/PATH. All methods are safe for concurrent use.
package lockstep

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"lockstep/internal/logqueue"
)

// A Client acquires locks. Create one per process, and share it between goroutines.
type Client struct {
	transport   *transport
	ttl         time.Duration
	id          string
	logger      *logqueue.Logger
	reporter    reporter
	callTimeout time.Duration
	holds       holdIndex
	// setbacks counts the events that outdate the [survey] of a lock set.
	setbacks atomic.Uint64

	// open ends when Close is called. cleanup ends when the close finishes, so that renewals and releases can still be sent.
	open, cleanup       context.Context
	endOpen, endCleanup context.CancelCauseFunc
	// closed is closed once closeErr is set.
	closed             chan struct{}
	closeErr           error
	warnOfPendingClose sync.Once

	mu         sync.Mutex
	namespaces map[string]*namespace
	// extrasPausedUntil is when the client may open extra sessions again, after a refusal.
	extrasPausedUntil time.Time
	// tasks counts the acquires, sessions and releases of leases that Close waits for. Only enter may raise it from zero.
	tasks sync.WaitGroup
	// blocks counts the running blocks. Only beginBlock may raise it.
	blocks sync.WaitGroup
	// running has the first lock of each of them.
	running map[*Lock]struct{}
}

// New returns a client, which connects on first use. It fails with [ErrInvalid] if a setting or file is unusable.
func New(config Config) (*Client, error) {
	config, err := config.withDefaults()
	if err != nil {
		return nil, fmt.Errorf("lockstep: %w", invalid(err))
	}
	logger := logqueue.New(config.Logger)
	config.Logger = logger.Logger
	c := &Client{
		ttl:         config.TTL,
		id:          config.ClientID,
		logger:      logger,
		reporter:    reporter{config.Listener, config.Logger},
		callTimeout: config.CallTimeout,
		holds:       holdIndex{locks: map[holdKey]map[*lockState]*Lock{}},
		running:     map[*Lock]struct{}{},
		closed:      make(chan struct{}),
		namespaces:  map[string]*namespace{},
	}
	c.open, c.endOpen = context.WithCancelCause(context.Background())
	c.cleanup, c.endCleanup = context.WithCancelCause(context.Background())
	if c.transport, err = newTransport(c.cleanup, config, c.reporter); err != nil {
		return nil, fmt.Errorf("lockstep: %w", invalid(err))
	}
	return c, nil
}

// Do is [Client.Do] on a temporary client that is configured by the environment. A program that takes many locks
// should share one [Client] instead.
func Do(ctx context.Context, name string, work func(context.Context, *Lock) error, options ...Option) error {
	client, err := New(Config{})
	if err != nil {
		return err
	}
	defer client.Close()
	return client.Do(ctx, name, work, options...)
}

// enter adds a task, unless the client is closed. The caller must call c.tasks.Done.
func (c *Client) enter() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.open.Err() != nil {
		return ErrClosed
	}
	c.tasks.Add(1)
	return nil
}

// spawn starts a task from within another one.
func (c *Client) spawn(task func()) {
	c.tasks.Add(1)
	go func() {
		defer c.tasks.Done()
		task()
	}()
}

// call sends a request about one lock, without a session.
func (c *Client) call(ctx context.Context, r *request, reply any) error {
	if _, err := namespaceOf(r.name); err != nil {
		return err
	}
	ctx, cancel := c.limitCall(ctx, c.open)
	defer cancel()
	return c.transport.call(ctx, r, reply)
}

// limitCall is like join, and adds the call timeout.
func (c *Client) limitCall(ctx, other context.Context) (context.Context, context.CancelFunc) {
	ctx, cancelJoin := join(ctx, other)
	ctx, cancelTimeout := context.WithTimeoutCause(ctx, c.callTimeout, ErrUnavailable)
	return ctx, func() {
		cancelTimeout()
		cancelJoin()
	}
}

// join returns a copy of ctx that also ends when other does, with its cause.
func join(ctx, other context.Context) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancelCause(ctx)
	propagate := func() { cancel(context.Cause(other)) }
	if other.Err() != nil {
		propagate()
	}
	stop := context.AfterFunc(other, propagate)
	return ctx, func() {
		stop()
		cancel(nil)
	}
}

// sleep reports whether the duration elapsed before ctx ended.
func sleep(ctx context.Context, duration time.Duration) bool {
	select {
	case <-time.After(duration):
		return ctx.Err() == nil
	case <-ctx.Done():
		return false
	}
}
