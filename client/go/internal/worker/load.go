// The command that keeps a client busy with many callers.

package main

import (
	"fmt"
	"sync"
	"sync/atomic"
	"time"
)

// load has each of count callers acquire and release its own lock, until the duration has elapsed.
func (t *task) load(name string, count int, duration time.Duration) {
	var pairs, failures atomic.Int64
	var callers sync.WaitGroup
	end := time.Now().Add(duration)
	callers.Add(count)
	for caller := range count {
		go func() {
			defer callers.Done()
			name := fmt.Sprintf("%s-%d", name, caller)
			for time.Now().Before(end) {
				lock, err := t.client.Acquire(t.ctx, name)
				if err == nil {
					err = lock.Release(t.ctx)
				}
				if err == nil {
					pairs.Add(1)
				} else {
					failures.Add(1)
				}
			}
		}()
	}
	callers.Wait()
	t.emit("loaded", pairs.Load(), failures.Load())
}
