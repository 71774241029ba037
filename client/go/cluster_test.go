// Tests of the cluster id, which keeps a client from using the proxy of another cluster.

package lockstep_test

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"lockstep"
	"lockstep/locksteptest"
)

const (
	clusterHeader = "lockstep-cluster-id"
	someCluster   = "0123456789abcdef0123456789abcdef"
	wrongDetail   = "this proxy serves cluster A, but the client expects cluster B"
)

func expectText(t *testing.T, err error, text string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), text) {
		t.Errorf("got %v, want an error with %q", err, text)
	}
}

// A mixedBalancer is one address whose connections lead to the server, or to a proxy of another cluster.
type mixedBalancer struct {
	config      lockstep.Config
	connections atomic.Int32
	// wrongUpTo is the number of the last connection that leads to the other cluster.
	wrongUpTo atomic.Int32
}

func newMixedBalancer(t *testing.T, hasHTTP2 bool) *mixedBalancer {
	b := &mixedBalancer{}
	var numbers sync.Map
	proxy := httputil.NewSingleHostReverseProxy(must(url.Parse(server.Proxy)))
	front := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		isCall := strings.HasPrefix(r.URL.Path, "/v1/")
		if id := r.Header.Get(clusterHeader); isCall && id != someCluster {
			t.Errorf("%s has the cluster id %q", r.URL.Path, id)
		}
		if number, _ := numbers.Load(r.RemoteAddr); isCall && number.(int32) <= b.wrongUpTo.Load() {
			http.Error(w, fmt.Sprintf(`{"status":421,"reason":"WRONG_CLUSTER","detail":%q}`, wrongDetail), 421)
			return
		}
		r.Header.Del(clusterHeader)
		proxy.ServeHTTP(w, r)
	}))
	front.Config.ConnState = func(connection net.Conn, state http.ConnState) {
		if state == http.StateNew {
			numbers.Store(connection.RemoteAddr().String(), b.connections.Add(1))
		}
	}
	front.EnableHTTP2 = hasHTTP2
	front.StartTLS()
	t.Cleanup(front.Close)
	roots := x509.NewCertPool()
	roots.AddCert(front.Certificate())
	b.config = lockstep.Config{Proxies: []string{front.URL}, TLS: &tls.Config{RootCAs: roots}, ClusterID: strings.ToUpper(someCluster)}
	return b
}

// It changes the environment, so it is not parallel.
func TestClusterIDComesFromTheConfigOrTheEnvironment(t *testing.T) {
	create := func(config lockstep.Config) error {
		client, err := lockstep.New(config)
		if err == nil {
			client.Close()
		}
		return err
	}
	const expected = "Config.ClusterID or LOCKSTEP_CLUSTER_ID: expected a cluster id of 32 hexadecimal digits, as in `lockstep status --json`"
	for _, id := range []string{"prod", someCluster[1:], someCluster + "00", someCluster + "\n", "g" + someCluster[1:], strings.Repeat("0", 32)} {
		t.Setenv("LOCKSTEP_CLUSTER_ID", id)
		expect(t, create(lockstep.Config{}), lockstep.ErrInvalid)
		expectText(t, create(lockstep.Config{}), expected)
		expectText(t, create(lockstep.Config{ClusterID: id}), expected)
		expect(t, create(lockstep.Config{ClusterID: someCluster}), nil)
		expect(t, create(lockstep.Config{IgnoreEnvironment: true}), nil)
	}
	t.Setenv("LOCKSTEP_CLUSTER_ID", "")
	expect(t, create(lockstep.Config{}), nil)

	t.Setenv("LOCKSTEP_CLUSTER_ID", someCluster)
	const name = "/ls/test/helper"
	expect(t, errorOf(locksteptest.NewFake(t).Client(t).Acquire(background, name, lockstep.Try())), nil)
	expect(t, errorOf(locksteptest.New(t).Client(t).Acquire(background, name, lockstep.Try())), nil)
}

func TestProxyOfAnotherClusterGrantsNothing(t *testing.T) {
	_, name := setUp(t)
	logger, lines := logOf(someCluster)
	client := open(t, lockstep.Config{ClusterID: someCluster, Logger: logger, CallTimeout: time.Second})
	err := errorOf(client.Acquire(background, name, lockstep.Try()))
	expect(t, err, lockstep.ErrUnavailable)
	expectText(t, err, someCluster)
	if refusal := new(lockstep.ServerError); !errors.As(err, &refusal) || refusal.Reason != "WRONG_CLUSTER" {
		t.Errorf("got %v, want WRONG_CLUSTER", err)
	}
	receive(t, lines)
	server.WaitFor(t, name, 0, 0)
}

func TestEveryCallHasTheClusterID(t *testing.T) {
	_, name := setUp(t)
	client := open(t, newMixedBalancer(t, true).config)
	expect(t, burst(client, name, 50), nil)
	for _, err := range client.Watch(background, name) {
		expect(t, err, nil)
		break
	}
}

func TestWrongClusterIsAFailedProxy(t *testing.T) {
	_, name := setUp(t)
	wrong, right := newMixedBalancer(t, true), newMixedBalancer(t, true)
	wrong.wrongUpTo.Store(1 << 30)
	config := wrong.config
	config.Proxies = append(config.Proxies, right.config.Proxies...)
	config.KeepProxyOrder = true
	expect(t, errorOf(open(t, config).Acquire(background, name, lockstep.Try())), nil)
}

func TestWrongClusterBehindABalancerCostsNoLockAndHidesNoLoss(t *testing.T) {
	_, name := setUp(t)
	for _, hasHTTP2 := range []bool{true, false} {
		balancer := newMixedBalancer(t, hasHTTP2)
		balancer.wrongUpTo.Store(2)
		client := open(t, balancer.config)
		kept := must(client.Acquire(background, name+"/kept", lockstep.Try()))
		revoked := must(client.Acquire(background, name+"/revoked"))
		balancer.wrongUpTo.Store(balancer.connections.Load() + 1)
		server.Revoke(t, revoked.Name())
		expect(t, revoked.Release(background), lockstep.ErrLost)
		expect(t, kept.Release(background), nil)
	}
}

func TestWrongClusterCausesNoHandshakeStorm(t *testing.T) {
	_, name := setUp(t)
	balancer := newMixedBalancer(t, false)
	balancer.wrongUpTo.Store(1 << 30)
	config := balancer.config
	config.CallTimeout = 3 * time.Second
	var retries atomic.Int32
	config.Listener.OnRetry = func(string, error) { retries.Add(1) }
	client := open(t, config)
	var results []<-chan error
	for range 50 {
		results = append(results, start(func() error { return errorOf(client.Get(background, name)) }))
	}
	for _, result := range results {
		expectText(t, receive(t, result), wrongDetail)
	}
	// Each caller may need a connection, and one may be replaced every 100 ms.
	if count := balancer.connections.Load(); count > 50+30+5 {
		t.Errorf("%d retries opened %d connections", retries.Load(), count)
	}
}
