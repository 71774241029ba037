// Tests of the names that the adapter receives.

package gocronlock_test

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"strconv"
	"strings"
	"testing"
	"time"

	"lockstep"
	"lockstep/gocronlock"
	"lockstep/locksteptest"
)

func TestNameThatIsNotUTF8IsRefusedAtStartup(t *testing.T) {
	const name = "/ls/test/M\xfcller"
	client := locksteptest.NewFake(t).Client(t)
	if _, err := gocronlock.NewLocker(client, gocronlock.LockerConfig{Prefix: name, Period: time.Hour}); !errors.Is(err, lockstep.ErrInvalid) {
		t.Errorf("got %v from the locker, want ErrInvalid", err)
	}
	if _, err := gocronlock.NewElector(client, gocronlock.ElectorConfig{Name: name}); !errors.Is(err, lockstep.ErrInvalid) {
		t.Errorf("got %v from the elector, want ErrInvalid", err)
	}
}

func TestErrorQuotesTheJob(t *testing.T) {
	const job = "a\n\x1b[31m"
	client := locksteptest.NewFake(t).Client(t)
	client.Close()
	config := gocronlock.LockerConfig{Prefix: "/ls/test", Period: time.Hour, Logger: slog.New(slog.NewTextHandler(io.Discard, nil))}
	locker, err := gocronlock.NewLocker(client, config)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := locker.Lock(context.Background(), job); err == nil || !strings.Contains(err.Error(), strconv.Quote(job)) {
		t.Errorf("got %q, want an error that quotes the job", err)
	}
}
