// Tests of the client's effects on its process, and of changes to that process.

package lockstep_test

import (
	"context"
	"os"
	"testing"

	"lockstep"
)

func TestClosedClientLogsNoLossAndLeavesNoTimer(t *testing.T) {
	_, name := setUp(t)
	config := server.Config()
	logger, lines := logOf("")
	config.Logger = logger
	client := open(t, config)
	lock := must(client.Acquire(background, name+"/lock"))
	elected := make(chan struct{})
	result := start(func() error {
		return client.Lead(background, name, "", func(ctx context.Context, _ *lockstep.Lock) error {
			close(elected)
			<-ctx.Done()
			return nil
		})
	})
	receive(t, elected)
	expect(t, client.Close(), nil)
	expect(t, receive(t, result), lockstep.ErrClosed)
	client.Close() // Writes any warning of Lead.
	if len(lines) > 0 {
		t.Errorf("got the warning %s", <-lines)
	}
	if lock.StopSessionTimer() {
		t.Error("the session's timer is still pending")
	}
}

// It changes the working directory, so it is not parallel.
func TestRelativePathKeepsItsMeaning(t *testing.T) {
	directory := t.TempDir()
	expect(t, os.MkdirAll(directory+"/secrets/current", 0o700), nil)
	expect(t, os.Symlink("secrets/current", directory+"/link"), nil)
	expect(t, os.Symlink(".", directory+"/alias"), nil)
	expect(t, os.WriteFile(directory+"/secrets/token", []byte("secret"), 0o600), nil)
	original := must(os.Getwd())
	defer os.Chdir(original)
	expect(t, os.Chdir(directory), nil)
	t.Setenv("PWD", directory+"/alias")

	config := server.Config()
	logger, lines := logOf("cannot reload")
	config.Logger = logger
	config.TokenFile = "link/../token"
	client := open(t, config)
	expect(t, os.Chdir(original), nil)
	expect(t, os.Remove(directory+"/alias"), nil)
	// The verdict on the token does not matter, only that the client has read the file.
	_, _ = client.Get(background, "/ls/test/path")
	client.Close()
	if len(lines) > 0 {
		t.Errorf("got the warning %s", <-lines)
	}
}
