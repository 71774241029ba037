// Every Go snippet in the README is a copy of internal/readme, of an example or of a test below.

package lockstep_test

import (
	"context"
	"errors"
	"os"
	"regexp"
	"strings"
	"testing"

	"lockstep"
	"lockstep/locksteptest"
)

func TestReadmeSnippetsAreTested(t *testing.T) {
	read := func(path string) string {
		return strings.ReplaceAll(string(must(os.ReadFile(path))), "\t", "")
	}
	tested := read("example_test.go") + read("readme_test.go") + read("internal/readme/main.go")
	snippets := regexp.MustCompile("(?s)```go\n(.*?)```").FindAllStringSubmatch(read("README.md"), -1)
	if len(snippets) == 0 {
		t.Fatal("found no snippets")
	}
	for _, snippet := range snippets {
		if !strings.Contains(tested, snippet[1]) {
			t.Errorf("no example has this snippet:\n%s", snippet[1])
		}
	}
}

func TestImportStopsWhenItsLockIsLost(t *testing.T) {
	server := locksteptest.New(t)
	err := server.Client(t).Do(context.Background(), "/ls/shop/import", func(ctx context.Context, _ *lockstep.Lock) error {
		server.Revoke(t, "/ls/shop/import")
		<-ctx.Done()
		return context.Cause(ctx)
	})
	if !errors.Is(err, lockstep.ErrLost) {
		t.Fatalf("got %v, want ErrLost", err)
	}
}

func TestImportHandlesABusyAndALostLock(t *testing.T) {
	const name = "/ls/shop/import"
	fake := locksteptest.NewFake(t)
	client := fake.Client(t)
	work := func(_ context.Context, lock *lockstep.Lock) error {
		fake.Revoke(t, name)
		if _, err := lock.Fence(); err == nil {
			t.Error("a lost lock has a fence")
		}
		return nil
	}

	release := fake.Hold(t, name)
	if err := client.Do(context.Background(), name, work, lockstep.Try()); !errors.Is(err, lockstep.ErrBusy) {
		t.Fatalf("got %v, want ErrBusy", err)
	}
	release()
	if err := client.Do(context.Background(), name, work); !errors.Is(err, lockstep.ErrLost) {
		t.Fatalf("got %v, want ErrLost", err)
	}
}
