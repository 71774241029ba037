// Tells a proxy that is silent because it reaches no leader from one that is frozen or draining.

package lockstep

import (
	"context"
	"errors"
	"io"
	"net/http"
	"sync"
	"time"

	"lockstep/internal/pool"
)

const (
	// leaderCheckTimeout limits each of a check's two requests.
	leaderCheckTimeout = time.Second
	// leaderCheckInterval is the shortest time between the starts of two checks.
	leaderCheckInterval = 2 * time.Second
	// leaderCheckLock need not exist or be readable, because a refusal also comes from a leader.
	leaderCheckLock = "/ls/lockstep/leader-check"
)

var errUnanswered = errors.New("the request was not answered in time")

// A leaderCheck only logs. It delays no call, and moves none to another proxy.
type leaderCheck struct {
	transport *transport
	open      context.Context

	mu        sync.Mutex
	isRunning bool
	// isLeaderless is the result of the latest check, which stands until nextAt.
	isLeaderless bool
	nextAt       time.Time
	// postponed logs the first timeout that waits for the running check. It may be nil.
	postponed func()
}

// start checks a proxy in the background, or uses a recent check. It calls logTimeout, which may be nil, unless that
// check finds no leader.
func (c *leaderCheck) start(route pool.Route, logTimeout func()) {
	c.mu.Lock()
	if !c.isRunning && !time.Now().Before(c.nextAt) {
		c.isRunning = true
		go c.run(route)
	}
	if c.postponed == nil && (c.isRunning || !c.isLeaderless) {
		c.postponed = logTimeout
	}
	isRunning := c.isRunning
	c.mu.Unlock()
	if !isRunning {
		c.flush()
	}
}

// flush logs the postponed timeout. A successful call does this at once, because the process may be about to exit.
func (c *leaderCheck) flush() {
	c.mu.Lock()
	postponed := c.postponed
	c.postponed = nil
	c.mu.Unlock()
	if postponed != nil {
		postponed()
	}
}

func (c *leaderCheck) run(route pool.Route) {
	startedAt := time.Now()
	isLeaderless := c.reachesNoLeader(route)
	c.mu.Lock()
	c.isRunning = false
	c.isLeaderless = isLeaderless
	c.nextAt = startedAt.Add(leaderCheckInterval)
	if isLeaderless {
		c.nextAt = startedAt.Add(logInterval)
		c.postponed = nil
	}
	c.mu.Unlock()
	c.flush()
	if isLeaderless {
		c.transport.config.Logger.Warn("lockstep: the proxy responds, but reaches no leader; check the nodes with `lockstep health`",
			"proxy", route.URL())
	}
}

func (c *leaderCheck) reachesNoLeader(route pool.Route) bool {
	probe, err := http.NewRequest(http.MethodGet, route.URL()+"/readyz", nil)
	if err != nil {
		return false
	}
	if status, _ := c.send(route, probe); status != http.StatusServiceUnavailable {
		return false
	}
	// A draining proxy and a balancer without backends are not ready either, but they answer a read.
	read, err := c.transport.newPost(c.open, route.URL(), &request{method: methodGetLock, body: fields{"name": leaderCheckLock}})
	if err != nil {
		return false
	}
	_, err = c.send(route, read)
	return err == errUnanswered
}

// send returns the status of the response. It fails with errUnanswered if the request was sent, and timed out.
func (c *leaderCheck) send(route pool.Route, request *http.Request) (int, error) {
	ctx, cancel := context.WithTimeout(c.open, leaderCheckTimeout)
	defer cancel()
	connection, err := route.Take(ctx)
	if err != nil {
		return 0, err
	}
	defer connection.Done()
	response, err := connection.RoundTrip(request.WithContext(ctx))
	if err != nil && ctx.Err() == context.DeadlineExceeded {
		return 0, errUnanswered
	}
	if err != nil {
		return 0, err
	}
	defer response.Body.Close()
	// HTTP/1.1 can only reuse the connection after the whole body.
	_, err = io.Copy(io.Discard, io.LimitReader(response.Body, replyBytesMax))
	return response.StatusCode, err
}
