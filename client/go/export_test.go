// Internals for the tests of package lockstep_test.

package lockstep

// EndRotationGrace makes the current rejection of the client's credentials look older than the grace period.
func (c *Client) EndRotationGrace() {
	c.transport.mu.Lock()
	defer c.transport.mu.Unlock()
	c.transport.rejectedAt = c.transport.rejectedAt.Add(-rotationGrace)
}
