// Tests the function in docs/guide/migration.md.

package lockstep_test

import (
	"context"
	"errors"
	"os"
	"regexp"
	"strings"
	"testing"
	"time"

	"lockstep"
	"lockstep/locksteptest"
)

var errOldLockLost = errors.New("lost the old lock")

// doBoth is client.Do for a caller that holds the old lock. The channel oldLost closes when that lock is lost.
func doBoth(ctx context.Context, client *lockstep.Client, name string, oldLost <-chan struct{},
	work func(context.Context, *lockstep.Lock) error, options ...lockstep.Option) error {
	checkOld := func() error {
		select {
		case <-oldLost:
			return errOldLockLost
		default:
			return nil
		}
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	go func() {
		select {
		case <-oldLost:
			cancel()
		case <-ctx.Done():
		}
	}()
	options = append([]lockstep.Option{lockstep.Wait(10 * time.Second)}, options...)
	err := client.Do(ctx, name, func(ctx context.Context, lock *lockstep.Lock) error {
		if err := checkOld(); err != nil {
			return err
		}
		return work(ctx, lock)
	}, options...)
	return errors.Join(checkOld(), err)
}

func TestMigrationGuideShowsTheTestedFunction(t *testing.T) {
	guide := must(os.ReadFile("../../docs/guide/migration.md"))
	snippet := regexp.MustCompile("(?s)```go\n(.*?)```").FindSubmatch(guide)
	if snippet == nil || !strings.Contains(string(must(os.ReadFile("migration_test.go"))), string(snippet[1])) {
		t.Fatal("the guide's first Go snippet differs from doBoth")
	}
}

func TestDoBothStopsWhenEitherLockIsLost(t *testing.T) {
	const name = "/ls/shop/import"
	for _, want := range []error{errOldLockLost, lockstep.ErrLost} {
		fake := locksteptest.NewFake(t)
		oldLost := make(chan struct{})
		work := func(ctx context.Context, _ *lockstep.Lock) error {
			if want == errOldLockLost {
				close(oldLost)
			} else {
				fake.Revoke(t, name)
			}
			<-ctx.Done()
			return nil
		}
		if err := doBoth(context.Background(), fake.Client(t), name, oldLost, work); !errors.Is(err, want) {
			t.Errorf("got %v, want %v", err, want)
		}
	}
}
