// Package gocronlock runs the jobs of gocron v2 on one of several replicas. A [Locker] takes a lock for each run, and an
// [Elector] gives all runs to one leader. Their NewJob methods pass the lock to the job, for its fence.
package gocronlock

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"unicode/utf8"

	"lockstep"
)

var lockName = regexp.MustCompile(`^/ls(/[^/]+){2,}$`)

// isLockName rejects the usual mistakes at startup. The cluster checks the details.
func isLockName(name string) bool { return utf8.ValidString(name) && lockName.MatchString(name) }

var errIncompleteJob = fmt.Errorf("gocronlock: %w: a job needs a name and a function", lockstep.ErrInvalid)

// Work is one run of a job. It should read [lockstep.Lock.Fence] before each write, and must not release the lock.
//
// Its context ends when gocron stops the job, when the lock is lost, or when the client is closed. In the last two cases,
// the context's cause and the error that gocron's listeners receive match [lockstep.ErrLost], even if the work returns nil.
type Work func(ctx context.Context, lock *lockstep.Lock) error

func (w Work) run(ctx context.Context, lock *lockstep.Lock) error {
	if err := lock.Err(); err != nil {
		return err
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	stop := context.AfterFunc(lock.Context(), func() { cancel(lock.Err()) })
	defer stop()
	err := w(ctx, lock)
	if ended := lock.Err(); ended != nil && !errors.Is(err, ended) {
		return errors.Join(ended, err)
	}
	return err
}
