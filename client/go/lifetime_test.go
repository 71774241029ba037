package lockstep

import (
	"context"
	"errors"
	"testing"
	"time"

	"lockstep/internal/clock"
)

func TestConfirmationAfterASuspendShortensTheDeadline(t *testing.T) {
	life := newLifetime(context.Background(), errors.New("expired"))
	long, short := time.Hour.Milliseconds(), int64(10)
	// The monotonic clock has missed two hours.
	sentAt := clock.Now()
	sentAt.Wall = sentAt.Wall.Add(-2 * time.Hour)
	life.extend(sentAt, validity{ValidMS: &long})

	life.extend(clock.Now(), validity{ValidMS: &short})
	select {
	case <-life.ctx.Done():
	case <-time.After(10 * time.Second):
		t.Error("the lifetime outlasts the validity that the cluster has stated")
	}
}
