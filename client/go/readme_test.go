// Every Go snippet in the README is a copy of an example or of the test below.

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
	tested := read("example_test.go") + read("readme_test.go")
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
