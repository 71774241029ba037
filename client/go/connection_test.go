// Tests of the client's connections, over TLS and with default settings.

package lockstep_test

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"os/exec"
	"runtime"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"lockstep"
)

// burstVariable makes the test binary call runBurst.
const burstVariable = "LOCKSTEP_TEST_BURST"

// startSecured starts a node with TLS and an embedded proxy, and returns the settings for it.
func startSecured(t *testing.T) lockstep.Config {
	// Outgoing connections use 127.0.0.1, so they cannot take these ports before the node does.
	const host = "127.0.0.254"
	var listeners [3]net.Listener
	for i := range listeners {
		listeners[i] = must(net.Listen("tcp", host+":0"))
	}
	client, peer, proxy := listeners[0].Addr(), listeners[1].Addr(), listeners[2].Addr()
	directory := t.TempDir()
	for _, arguments := range []string{"ca test", "client app", "node node --host " + host} {
		must(command(directory, "cert "+arguments).Output())
	}
	expect(t, os.WriteFile(directory+"/node.toml", fmt.Appendf(nil, `data = "data"
		name = "node"
		admins = ["cert:app"]
		tls = { ca = "certs/ca.crt", cert = "certs/node.crt", key = "certs/node.key" }
		cluster = { members = [{ name = "node", client = %q, peer = %q }], cells = 1, shards = 1, segment_mib = 4 }
		proxy = { listen = %q }`, client, peer, proxy), 0o600), nil)
	for _, listener := range listeners {
		listener.Close()
	}
	node := command(directory, "serve --config node.toml")
	expect(t, node.Start(), nil)
	t.Cleanup(func() {
		node.Process.Kill()
		node.Wait()
	})
	flags := " --tls-ca certs/ca.crt --tls-cert certs/app.crt --tls-key certs/app.key --timeout 1m --endpoints " + client.String()
	must(command(directory, "init"+flags).Output())
	expect(t, os.WriteFile(directory+"/policy.toml", []byte(`principals."cert:app" = {}
		namespaces.test.lock = ["cert:app"]`), 0o600), nil)
	must(command(directory, "policy apply policy.toml"+flags).Output())
	return lockstep.Config{
		Proxies:  []string{proxy.String()},
		CAFile:   directory + "/certs/ca.crt",
		CertFile: directory + "/certs/app.crt",
		KeyFile:  directory + "/certs/app.key",
	}
}

// A forwarder passes TCP connections on to a proxy.
type forwarder struct {
	address        string
	accepted, open atomic.Int32
	// isStalling leaves new connections unanswered.
	isStalling atomic.Bool
	// pause delays the proxy's responses while it is locked.
	pause sync.RWMutex
}

func forward(t *testing.T, proxy string) *forwarder {
	host, _, _ := net.SplitHostPort(proxy)
	listener := must(net.Listen("tcp", host+":0"))
	t.Cleanup(func() { listener.Close() })
	f := &forwarder{address: listener.Addr().String()}
	go func() {
		for caller, err := listener.Accept(); err == nil; caller, err = listener.Accept() {
			go f.serve(caller, proxy)
		}
	}()
	return f
}

func (f *forwarder) serve(caller net.Conn, proxy string) {
	defer caller.Close()
	f.open.Add(1)
	defer f.open.Add(-1)
	if f.isStalling.Load() {
		io.Copy(io.Discard, caller)
	} else if upstream, err := net.Dial("tcp", proxy); err == nil {
		defer upstream.Close()
		f.accepted.Add(1)
		go io.Copy(pausedWriter{caller, &f.pause}, upstream)
		io.Copy(upstream, caller)
	}
}

type pausedWriter struct {
	writer io.Writer
	pause  *sync.RWMutex
}

func (w pausedWriter) Write(data []byte) (int, error) {
	w.pause.RLock()
	defer w.pause.RUnlock()
	return w.writer.Write(data)
}

// burst takes and releases locks concurrently.
func burst(client *lockstep.Client, prefix string, count int) error {
	ctx, cancel := context.WithTimeout(background, 2*time.Minute)
	defer cancel()
	var results []<-chan error
	for i := range count {
		results = append(results, start(func() error {
			return client.Do(ctx, fmt.Sprint(prefix, "/", i), func(_ context.Context, lock *lockstep.Lock) error {
				return errorOf(lock.Fence())
			})
		}))
	}
	for _, result := range results {
		if err := <-result; err != nil {
			return err
		}
	}
	return nil
}

func runBurst() {
	client := must(lockstep.New(lockstep.Config{}))
	defer client.Close()
	if err := client.Do(background, "/ls/test/kept", func(context.Context, *lockstep.Lock) error {
		return burst(client, "/ls/test/burst", 1000)
	}); err != nil {
		log.Fatal(err)
	}
}

func TestBurstWithAFifthOfACoreLosesNoLock(t *testing.T) {
	t.Parallel()
	config := startSecured(t)
	path := forward(t, config.Proxies[0])
	child := exec.Command(must(os.Executable()))
	child.Env = []string{burstVariable + "=1", "GOMAXPROCS=1", "LOCKSTEP_PROXY=" + path.address,
		"LOCKSTEP_TLS_CA=" + config.CAFile, "LOCKSTEP_TLS_CERT=" + config.CertFile, "LOCKSTEP_TLS_KEY=" + config.KeyFile}
	child.Stderr = os.Stderr
	expect(t, child.Start(), nil)
	defer child.Process.Kill()
	// This throttles the process like a CPU quota, which would need privileges.
	result := start(child.Wait)
	for deadline := time.Now().Add(2 * time.Minute); len(result) == 0 && time.Now().Before(deadline); {
		child.Process.Signal(syscall.SIGSTOP)
		time.Sleep(80 * time.Millisecond)
		child.Process.Signal(syscall.SIGCONT)
		time.Sleep(20 * time.Millisecond)
	}
	expect(t, receive(t, result), nil)
	if count := path.accepted.Load(); count > 50 {
		t.Fatalf("the burst opened %d connections", count)
	}
}

func TestSlowProxyThatCannotHandshakeCostsNoLock(t *testing.T) {
	t.Parallel()
	config := startSecured(t)
	path := forward(t, config.Proxies[0])
	config.Proxies = []string{path.address}
	client := open(t, config)
	kept := must(client.Acquire(background, "/ls/test/kept"))
	lock := must(client.Acquire(background, "/ls/test/released"))

	path.isStalling.Store(true)
	path.pause.Lock()
	time.AfterFunc(4*time.Second, path.pause.Unlock)
	expect(t, lock.Release(background), nil)
	time.Sleep(7 * time.Second)
	expect(t, kept.Release(background), nil)
}

func TestNeedlessHandshakeIsCancelled(t *testing.T) {
	t.Parallel()
	config := startSecured(t)
	path := forward(t, config.Proxies[0])
	config.Proxies = []string{path.address}
	client := open(t, config)
	path.isStalling.Store(true)
	result := start(func() error { return errorOf(client.Acquire(background, "/ls/test/needless")) })
	eventually(t, "a handshake stalls", func() bool { return path.open.Load() > 0 })
	time.Sleep(500 * time.Millisecond)
	path.isStalling.Store(false)
	expect(t, receive(t, result), nil)
	// The stalled handshake's own limit is 20 s.
	time.Sleep(2 * time.Second)
	if stalled := path.open.Load() - path.accepted.Load(); stalled > 0 {
		t.Fatalf("%d stalled handshakes remain", stalled)
	}
}

func TestCloseLeavesNoGoroutineOrSocket(t *testing.T) {
	secured := startSecured(t)
	for _, config := range []lockstep.Config{secured, {Proxies: []string{must(url.Parse(server.Proxy)).Host}}} {
		path := forward(t, config.Proxies[0])
		config.Proxies = []string{path.address}
		before := runtime.NumGoroutine()
		client := open(t, config)
		expect(t, burst(client, "/ls/test/close", 50), nil)
		must(client.Acquire(background, "/ls/test/close"))
		// These leave calls in flight, calls in the queue, and unfinished handshakes.
		path.isStalling.Store(true)
		for range 200 {
			go client.Acquire(background, "/ls/test/close")
		}
		time.Sleep(500 * time.Millisecond)
		client.Close()
		closedAt := time.Now()
		eventually(t, "all have ended", func() bool { return path.open.Load() == 0 && runtime.NumGoroutine() <= before })
		if elapsed := time.Since(closedAt); elapsed > 5*time.Second {
			t.Fatalf("goroutines or sockets outlived the client by %v", elapsed)
		}
	}
}

func TestCallersWithShortDeadlinesLeaveAFrozenProxy(t *testing.T) {
	t.Parallel()
	frozen := forward(t, "127.0.0.1:1")
	frozen.isStalling.Store(true)
	client := open(t, lockstep.Config{Proxies: []string{frozen.address, server.Proxy}, KeepProxyOrder: true})
	eventually(t, "an acquire succeeds", func() bool {
		ctx, cancel := context.WithTimeout(background, 300*time.Millisecond)
		defer cancel()
		return errorOf(client.Acquire(ctx, "/ls/test/short")) == nil
	})
}

func TestBalancerMayRetireConnections(t *testing.T) {
	t.Parallel()
	for _, hasHTTP2 := range []bool{true, false} {
		var requests atomic.Int32
		proxy := httputil.NewSingleHostReverseProxy(must(url.Parse(server.Proxy)))
		balancer := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if requests.Add(1)%20 == 0 {
				w.Header().Set("Connection", "close") // GOAWAY in HTTP/2.
			}
			proxy.ServeHTTP(w, r)
		}))
		balancer.EnableHTTP2 = hasHTTP2
		balancer.StartTLS()
		t.Cleanup(balancer.Close)
		roots := x509.NewCertPool()
		roots.AddCert(balancer.Certificate())
		client := open(t, lockstep.Config{Proxies: []string{balancer.URL}, TLS: &tls.Config{RootCAs: roots}})
		expect(t, burst(client, "/ls/test/retired", 100), nil)
	}
}

func TestSlowCellCostsNoIdleConnection(t *testing.T) {
	t.Parallel()
	const idle = 10
	var arrivals atomic.Int32
	var together sync.WaitGroup
	together.Add(idle)
	relay := gate(t, func(method string) bool {
		if method != "get-lock" {
			return false
		}
		if arrival := arrivals.Add(1); arrival <= idle {
			together.Done()
			together.Wait()
		} else if arrival == idle+1 {
			time.Sleep(3 * time.Second)
		}
		return false
	})
	path := forward(t, relay.Listener.Addr().String())
	client := open(t, lockstep.Config{Proxies: []string{path.address}})
	read := func() error { return errorOf(client.Get(background, "/ls/test/slow")) }
	var results []<-chan error
	for range idle {
		results = append(results, start(read))
	}
	for _, result := range results {
		expect(t, receive(t, result), nil)
	}
	expect(t, read(), nil)
	time.Sleep(time.Second)
	if closed := path.accepted.Load() - path.open.Load(); closed > 1 {
		t.Fatalf("one timeout closed %d connections", closed)
	}
}

func TestTLSAlertIsADenialOnlyIfItConcernsTheCertificate(t *testing.T) {
	t.Parallel()
	balancer := httptest.NewUnstartedServer(nil)
	balancer.Config.ErrorLog = log.New(io.Discard, "", 0)
	var isOverloaded atomic.Bool
	balancer.TLS = &tls.Config{
		ClientAuth: tls.RequireAnyClientCert,
		GetConfigForClient: func(*tls.ClientHelloInfo) (*tls.Config, error) {
			if isOverloaded.Load() {
				return nil, syscall.ENOMEM // The client gets the alert internal_error.
			}
			return nil, nil
		},
	}
	balancer.StartTLS()
	t.Cleanup(balancer.Close)
	roots := x509.NewCertPool()
	roots.AddCert(balancer.Certificate())
	client := open(t, lockstep.Config{Proxies: []string{balancer.URL}, TLS: &tls.Config{RootCAs: roots}})
	expect(t, errorOf(client.Get(background, "/ls/test/alert")), lockstep.ErrDenied)
	isOverloaded.Store(true)
	expect(t, errorOf(client.Acquire(background, "/ls/test/alert", lockstep.Wait(time.Millisecond))), lockstep.ErrUnavailable)
}

func TestHostNameMayHaveAnUnderscore(t *testing.T) {
	connect(t, "shop_proxy_1:7410", "https://shop_proxy_1")
}
