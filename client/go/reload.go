// Credentials whose files can be replaced while the client runs.

package lockstep

import (
	"log/slog"
	"sync/atomic"
)

// newReloader calls load, and fails if that does. The returned function calls load again. If that fails, it logs the
// warning once and returns the last good value, because a rotation can leave a file missing, empty or mismatched.
func newReloader[T any](load func() (T, error), logger *slog.Logger, warning string) (func() T, error) {
	first, err := load()
	if err != nil {
		return nil, err
	}
	var previous atomic.Pointer[T]
	previous.Store(&first)
	var isBroken atomic.Bool
	return func() T {
		value, err := load()
		wasBroken := isBroken.Swap(err != nil)
		if err == nil {
			previous.Store(&value)
			return value
		}
		if !wasBroken {
			logger.Warn(warning, "error", err)
		}
		return *previous.Load()
	}, nil
}
