package pool

import (
	"context"
	"crypto/tls"
	"net"
	"net/url"
	"runtime"
	"testing"
	"time"
)

// startHandshakes makes each of count pools dial a server that never responds. It returns the server's listener.
func startHandshakes(t *testing.T, count int, config func() *tls.Config) *net.TCPListener {
	listener, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { listener.Close() })
	open, closeAll := context.WithCancel(context.Background())
	t.Cleanup(closeAll)
	urls := []*url.URL{{Scheme: "https", Host: listener.Addr().String()}}
	for range count {
		go New(open, urls, Settings{TLS: config, SilenceMax: time.Minute}).Take(open, Urgent)
	}
	return listener
}

func TestHandshakesTakeTurnsThatExpire(t *testing.T) {
	count := runtime.GOMAXPROCS(0) + 1
	started := make(chan struct{}, count)
	unblocked := make(chan struct{})
	defer close(unblocked)
	startedAt := time.Now()
	startHandshakes(t, count, func() *tls.Config {
		started <- struct{}{}
		<-unblocked
		return &tls.Config{}
	})
	for range count {
		select {
		case <-started:
		case <-time.After(10 * time.Second):
			t.Fatal("blocked handshakes keep another from starting")
		}
	}
	if elapsed := time.Since(startedAt); elapsed < turnMax {
		t.Fatalf("%d handshakes ran at once, after %v", count, elapsed)
	}
}

func TestHandshakeNeedsNoTurnToWaitForAFrozenProxy(t *testing.T) {
	const rounds = 20
	count := rounds * runtime.GOMAXPROCS(0)
	deadline := time.Now().Add(rounds * turnMax * 3 / 4)
	listener := startHandshakes(t, count, func() *tls.Config { return &tls.Config{} })
	listener.SetDeadline(deadline)
	for range count {
		socket, err := listener.Accept()
		if err != nil {
			t.Fatal(err)
		}
		defer socket.Close()
		socket.SetDeadline(deadline)
		if _, err := socket.Read(make([]byte, 1)); err != nil {
			t.Fatalf("a handshake has not started: %v", err)
		}
	}
}
