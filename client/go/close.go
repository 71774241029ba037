// Closing a client. A block is work that the client runs under locks: that of Do, DoAll, Lead or a partition.
//
// A close tells each block to stop, but the cluster keeps the block's locks until it has returned.

package lockstep

import (
	"context"
	"fmt"
	"slices"
	"time"
)

const (
	// closeTimeout limits how long Close waits, and how long the client waits for the cluster after its last block.
	closeTimeout = 2 * time.Second
	// warningNamesMax limits the locks that a warning names.
	warningNamesMax = 3
)

var (
	errCloseUnconfirmed = fmt.Errorf("lockstep: close: %w; the locks will expire instead", ErrUnavailable)
	errClosePending     = fmt.Errorf("lockstep: close: %w; work is still running, and keeps its locks until it returns",
		context.DeadlineExceeded)
)

// Close ends pending calls with [ErrClosed], and invalidates all locks except leases. It releases those of
// [Client.Acquire] and [Client.AcquireAll] at once. The work of [Client.Do], [Client.DoAll], [Client.Lead] and
// [Client.Partitions] is cancelled, and the cluster keeps each of its locks until that work has returned. If a lock with a
// [LockDelay] is past its deadline or in a lost set, the locks of its session are left to expire.
//
// Close waits up to 2 s. If work is still running then, it logs a warning and returns [context.DeadlineExceeded], and the
// close continues in the background. If the cluster has not confirmed, it returns [ErrUnavailable]. A lock that the client
// does not release expires with its session. Calling Close again waits for the same close, and returns nil if that had
// already finished.
func (c *Client) Close() error {
	defer c.logger.Flush()
	if isDone(c.closed) {
		return nil
	}
	c.mu.Lock()
	if c.open.Err() == nil {
		c.endOpen(ErrClosed)
		go c.finishClose()
	}
	c.mu.Unlock()

	select {
	case <-c.closed:
		return c.closeErr
	case <-time.After(closeTimeout):
	}
	names := c.runningNames()
	if len(names) == 0 {
		return errCloseUnconfirmed
	}
	c.warnOfPendingClose.Do(func() {
		c.logger.Warn("lockstep: close is still pending after 2 s; work must return when its context ends, "+
			"and keeps its locks until then", "names", firstNames(names))
	})
	return errClosePending
}

// runningNames returns the first lock of each running block.
func (c *Client) runningNames() []string {
	c.mu.Lock()
	defer c.mu.Unlock()
	var names []string
	for lock := range c.running {
		names = append(names, lock.name)
	}
	return names
}

// firstNames returns a few of the names, for a warning.
func firstNames(names []string) []string {
	slices.Sort(names)
	names = slices.Compact(names)
	return names[:min(len(names), warningNamesMax)]
}

// finishClose waits for the blocks and then for the cluster, and closes the connections.
func (c *Client) finishClose() {
	defer close(c.closed)
	c.blocks.Wait()

	timeout := time.AfterFunc(closeTimeout, func() { c.endCleanup(ErrClosed) })
	c.tasks.Wait()
	if !timeout.Stop() {
		c.closeErr = errCloseUnconfirmed
	}
	c.endCleanup(ErrClosed)
}

// beginBlock keeps a close from releasing the locks, until endBlock. It returns false if the client is already closed.
// The work must then not start, because its locks may be free.
func (c *Client) beginBlock(locks ...*Lock) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.open.Err() != nil {
		return false
	}
	c.blocks.Add(1)
	c.running[locks[0]] = struct{}{}
	for _, lock := range locks {
		lock.claim.hasBlock = true
		lock.claim.session.blocks++
	}
	return true
}

// endBlock calls release, and keeps the sessions open meanwhile. Ending a session would abandon the release.
func (c *Client) endBlock(release func(), locks ...*Lock) {
	c.mu.Lock()
	delete(c.running, locks[0])
	c.mu.Unlock()
	c.blocks.Done()
	defer func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		for _, lock := range locks {
			lock.claim.session.blocks--
			lock.claim.session.endIfClosedLocked()
		}
	}()
	release()
}

// endIfClosed ends the session, and returns true, if the client is closed and no block needs the session.
func (s *session) endIfClosed() bool {
	s.client.mu.Lock()
	defer s.client.mu.Unlock()
	return s.endIfClosedLocked()
}

func (s *session) endIfClosedLocked() bool {
	if s.blocks > 0 || !isDone(s.client.open.Done()) {
		return false
	}
	s.end(ErrClosed)
	return true
}

// onClientClosed ends the session. If blocks still need it, it stops them, and releases the other locks one by one.
func (s *session) onClientClosed() {
	if s.endIfClosed() {
		return
	}
	s.loseLocks()
	// A worker releases its own slots, and its membership must outlast them.
	if s.isPrivate {
		return
	}
	for _, claim := range s.listClaims() {
		if !claim.hasBlock {
			claim.lock.giveUp(func(error) {})
		}
	}
}

// isDone reports whether a channel is closed. Unlike a context's Err, it takes no mutex.
func isDone(done <-chan struct{}) bool {
	select {
	case <-done:
		return true
	default:
		return false
	}
}
