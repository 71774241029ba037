//go:build unix

// A real server for tests.

package locksteptest

import (
	"bufio"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"lockstep"
)

const timeout = time.Minute

// processAttributes make the server exit with a test that crashes, where the system supports that.
var processAttributes *syscall.SysProcAttr

// A Server is an empty, single-node "lockstep dev" cluster on free ports. It needs the lockstep binary, on PATH or
// named by LOCKSTEP_BINARY.
type Server struct {
	// Proxy is the address for [lockstep.Config] or LOCKSTEP_PROXY.
	Proxy string
	// Endpoints is the address for the lockstep command.
	Endpoints string

	process   *exec.Cmd
	directory string
}

// New starts a server that stops at the end of the test. It fails the test if it cannot.
func New(t testing.TB) *Server {
	t.Helper()
	s, err := Start()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(s.Close)
	return s
}

// Start starts a server outside a test, such as in TestMain. The caller must close it.
func Start() (*Server, error) {
	binary, err := exec.LookPath(cmp.Or(os.Getenv("LOCKSTEP_BINARY"), "lockstep"))
	if err != nil {
		return nil, fmt.Errorf("locksteptest: add lockstep to PATH, or set LOCKSTEP_BINARY to its path: %w", err)
	}
	directory, err := os.MkdirTemp("", "lockstep-test-")
	if err != nil {
		return nil, fmt.Errorf("locksteptest: %w", err)
	}
	data := filepath.Join(directory, "data")
	s := &Server{directory: directory}
	s.process = exec.Command(binary, "dev", "--replicas=1", "--cells=1", "--listen=127.0.0.1:0", "--data="+data)
	s.process.SysProcAttr = processAttributes
	var stderr strings.Builder
	s.process.Stderr = &stderr
	if err := s.start(); err != nil {
		s.Close()
		return nil, fmt.Errorf("locksteptest: cannot start %q dev: %w\n%s", binary, err, &stderr)
	}
	return s, nil
}

func (s *Server) start() error {
	stdout, err := s.process.StdoutPipe()
	if err != nil {
		return err
	}
	if err := s.process.Start(); err != nil {
		return err
	}
	defer time.AfterFunc(timeout, func() { s.process.Process.Kill() }).Stop()
	for lines := bufio.NewScanner(stdout); s.Proxy == "" || s.Endpoints == ""; {
		if !lines.Scan() {
			return errors.New("it exited before it was ready")
		}
		switch label, address, _ := strings.Cut(lines.Text(), ": "); label {
		case "proxy":
			s.Proxy = address
		case "endpoints":
			s.Endpoints = address
		}
	}
	// Wait for a leader, so that short timeouts in tests mean what they say.
	_, err = s.run("get", "/ls/test/ready", "--timeout=1m")
	return err
}

// Close stops the server and deletes its data.
func (s *Server) Close() {
	if s.process.Process != nil {
		s.process.Process.Kill()
		s.process.Wait()
	}
	os.RemoveAll(s.directory)
}

// Config returns settings for this server that ignore the environment. The TTL is 3 s, so that a holder notices a
// revoke in about 1 s.
func (s *Server) Config() lockstep.Config {
	return lockstep.Config{Proxies: []string{s.Proxy}, TTL: 3 * time.Second, IgnoreEnvironment: true}
}

// Client returns a new client with [Server.Config], which is closed at the end of the test.
func (s *Server) Client(t testing.TB) *lockstep.Client {
	t.Helper()
	client, err := lockstep.New(s.Config())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { client.Close() })
	return client
}

// Revoke ends all holds of a lock by force. A holder notices at its next renewal, so wait for its context to end.
// It fails the test if the lock is free.
func (s *Server) Revoke(t testing.TB, name string) {
	t.Helper()
	s.revoke(t, name, "--force")
}

// RequestRevoke asks all holders of a lock to release it. It fails the test if the lock is free.
func (s *Server) RequestRevoke(t testing.TB, name string) {
	t.Helper()
	s.revoke(t, name)
}

// WaitFor blocks until a lock has exactly these numbers of holders and waiters, or fails the test after 10 s.
func (s *Server) WaitFor(t testing.TB, name string, holders, waiters int) {
	t.Helper()
	for deadline := time.Now().Add(10 * time.Second); ; time.Sleep(20 * time.Millisecond) {
		lock := s.get(t, name)
		if lock.HolderCount == holders && lock.WaiterCount == waiters {
			return
		}
		if time.Now().After(deadline) {
			t.Fatalf("%q has %d holders and %d waiters, want %d and %d", name, lock.HolderCount, lock.WaiterCount, holders, waiters)
		}
	}
}

// Freeze simulates an outage by stopping the server's process, until resume is called or the test ends.
func (s *Server) Freeze(t testing.TB) (resume func()) {
	t.Helper()
	resume = func() { s.process.Process.Signal(syscall.SIGCONT) }
	t.Cleanup(resume)
	if err := s.process.Process.Signal(syscall.SIGSTOP); err != nil {
		t.Fatal(err)
	}
	// The signal is asynchronous, so the server could otherwise still answer a request.
	for {
		if _, err := syscall.Wait4(s.process.Process.Pid, nil, syscall.WUNTRACED, nil); err != syscall.EINTR {
			return resume
		}
	}
}

type lockState struct {
	Holders     []struct{ Token, Session string }
	HolderCount int `json:"holders_total"`
	WaiterCount int `json:"waiters_total"`
}

func (s *Server) get(t testing.TB, name string) (lock lockState) {
	t.Helper()
	output, err := s.run("get", name, "--json")
	if err == nil {
		err = json.Unmarshal(output, &lock)
	}
	if err != nil {
		t.Fatal(err)
	}
	return lock
}

func (s *Server) revoke(t testing.TB, name string, flags ...string) {
	t.Helper()
	holders := s.get(t, name).Holders
	if len(holders) == 0 {
		t.Fatalf("%q has no holder to revoke", name)
	}
	for _, holder := range holders {
		if _, err := s.run(append([]string{"revoke", name, holder.Token, "--session", holder.Session}, flags...)...); err != nil {
			t.Fatal(err)
		}
	}
}

// run runs a lockstep command against this server, without the environment's credentials.
func (s *Server) run(arguments ...string) ([]byte, error) {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	command := exec.CommandContext(ctx, s.process.Path, arguments...)
	command.Env = slices.DeleteFunc(os.Environ(), func(entry string) bool { return strings.HasPrefix(entry, "LOCKSTEP_") })
	command.Env = append(command.Env, "LOCKSTEP_ENDPOINTS="+s.Endpoints)
	var stderr strings.Builder
	command.Stderr = &stderr
	output, err := command.Output()
	if err != nil {
		return nil, fmt.Errorf("lockstep with the arguments %q: %w: %s", arguments, err, &stderr)
	}
	return output, nil
}
