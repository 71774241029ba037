// Tests of what an operator does to a cluster: the documented policy, and a restore.

package gocronlock_test

import (
	"cmp"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"lockstep"
	"lockstep/gocronlock"
	"lockstep/locksteptest"
)

// command returns a lockstep command that runs in a directory.
func command(directory, arguments string) *exec.Cmd {
	binary := must(exec.LookPath(cmp.Or(os.Getenv("LOCKSTEP_BINARY"), "lockstep")))
	command := exec.Command(must(filepath.Abs(binary)), strings.Fields(arguments)...)
	command.Dir = directory
	command.Stderr = os.Stderr
	return command
}

// startWithDocumentedPolicy starts a server whose clients are the tenant "shop" of docs/ops/security.md.
func startWithDocumentedPolicy(t *testing.T) *locksteptest.Server {
	guide := must(os.ReadFile("../../../docs/ops/security.md"))
	shop := regexp.MustCompile(`(?s)policy.toml <<EOF\n(.*?)\[principals."token:billing"\]`).FindSubmatch(guide)[1]
	directory := t.TempDir()
	hash := strings.TrimSpace(string(must(command(directory, "token create ops").Output())))
	policy := strings.ReplaceAll(string(shop), "cert:shop", "anonymous")
	policy += fmt.Sprintf("[principals.'token:ops']\ntokens = [%q]\ncluster_admin = true\n", hash)
	expect(t, os.WriteFile(directory+"/policy.toml", []byte(policy), 0o600), nil)
	server := locksteptest.New(t)
	expect(t, command(directory, "policy apply policy.toml --token-file ops --endpoints "+server.Endpoints).Run(), nil)
	return server
}

// connectToRestoredNode returns a client of a cluster whose grace period lasts for 30 minutes.
func connectToRestoredNode(t *testing.T) *lockstep.Client {
	var listeners [3]net.Listener
	for i := range listeners {
		// Outgoing connections use 127.0.0.1, so they cannot take these ports before the node does.
		listeners[i] = must(net.Listen("tcp", "127.0.0.253:0"))
	}
	proxy := listeners[2].Addr().String()
	directory := t.TempDir()
	expect(t, os.WriteFile(directory+"/node.toml", fmt.Appendf(nil, `data = "data"
		name = "node"
		cluster = { members = [{ name = "node", client = %q, peer = %q }], shards = 1, segment_mib = 4 }
		proxy = { listen = %q }`, listeners[0].Addr(), listeners[1].Addr(), proxy), 0o600), nil)
	for _, listener := range listeners {
		listener.Close()
	}
	original := locksteptest.New(t)
	expect(t, command(directory, "snapshot save backup --endpoints "+original.Endpoints).Run(), nil)
	original.Close()
	expect(t, command(directory, "restore backup --config node.toml --epoch 20000 --grace 30m").Run(), nil)
	node := command(directory, "serve --config node.toml")
	expect(t, node.Start(), nil)
	t.Cleanup(func() {
		node.Process.Kill()
		node.Wait()
	})
	client := must(lockstep.New(lockstep.Config{Proxies: []string{proxy}, IgnoreEnvironment: true}))
	t.Cleanup(func() { client.Close() })
	return client
}

func TestRunsThatAreSkippedAfterARestoreAreLogged(t *testing.T) {
	t.Parallel()
	client := connectToRestoredNode(t)
	warnings := make(logLines, 100)
	expectTimeLeft := func() {
		if line := receive(t, warnings); !regexp.MustCompile(`grace period \((29|30)m\d+s left\)`).MatchString(line) {
			t.Fatalf("got the warning %q, want the time left", line)
		}
	}

	config := gocronlock.LockerConfig{Prefix: "/ls/shop-jobs", Period: time.Hour, Logger: warnings.logger()}
	expect(t, errorOf(must(gocronlock.NewLocker(client, config)).Lock(background, "report")), lockstep.ErrBusy)
	expectTimeLeft()

	elector := must(gocronlock.NewElector(client, gocronlock.ElectorConfig{Name: "/ls/shop/scheduler", Logger: warnings.logger()}))
	defer elector.Close()
	for range 20 {
		expect(t, elector.IsLeader(background), gocronlock.ErrNotLeader)
		time.Sleep(20 * time.Millisecond)
	}
	expectTimeLeft()
	if len(warnings) > 0 {
		t.Fatalf("got another warning within a minute: %s", <-warnings)
	}
}
