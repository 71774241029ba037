// Package clock reads the monotonic clock and the wall clock together, and lets tests step the wall clock.
package clock

import (
	"sync/atomic"
	"time"
)

var (
	wallOffset       atomic.Int64
	processStartedAt = time.Now()
)

// An Instant is a time on both clocks.
type Instant struct {
	// Monotonic never jumps, but may stop while the machine is suspended.
	Monotonic time.Time
	// Wall keeps running during a suspend, but may jump.
	Wall time.Time
}

// Now returns the current time.
func Now() Instant {
	now := time.Now()
	return Instant{Monotonic: now, Wall: now.Round(0).Add(time.Duration(wallOffset.Load()))}
}

// Add returns a later instant.
func (i Instant) Add(duration time.Duration) Instant {
	return Instant{Monotonic: i.Monotonic.Add(duration), Wall: i.Wall.Add(duration)}
}

// Min returns the earlier time on each clock.
func (i Instant) Min(other Instant) Instant {
	if other.Monotonic.Before(i.Monotonic) {
		i.Monotonic = other.Monotonic
	}
	if other.Wall.Before(i.Wall) {
		i.Wall = other.Wall
	}
	return i
}

// Step moves the wall clock that [Now] reads. A forward step looks like a suspend.
func Step(duration time.Duration) {
	wallOffset.Add(int64(duration))
}

// IsInBubble reports whether the caller runs under testing/synctest, whose clock starts in the year 2000. The real
// monotonic clock never goes back.
func IsInBubble() bool {
	return time.Now().Before(processStartedAt)
}
