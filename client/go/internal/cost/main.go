//go:build unix

// Cost compares the CPU time of an acquire and release with that of two bare HTTP calls.
//
// It starts "lockstep dev", unless LOCKSTEP_PROXY has the URL of one proxy. An https URL also needs LOCKSTEP_TLS_CA,
// LOCKSTEP_TLS_CERT and LOCKSTEP_TLS_KEY.
package main

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"runtime"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"lockstep"
	"lockstep/locksteptest"
)

const (
	callers     = 16
	warmUpPairs = 5008
	roundPairs  = 2000
	rounds      = 5
)

func main() {
	if err := run(); err != nil {
		log.Fatal(err)
	}
}

func run() error {
	config := lockstep.Config{Proxies: []string{os.Getenv("LOCKSTEP_PROXY")}}
	if config.Proxies[0] == "" {
		server, err := locksteptest.Start()
		if err != nil {
			return err
		}
		defer server.Close()
		config = lockstep.Config{Proxies: []string{server.Proxy}, IgnoreEnvironment: true}
	}
	client, err := lockstep.New(config)
	if err != nil {
		return err
	}
	defer client.Close()
	libraryPair := func(name string) error {
		return client.Do(context.Background(), name, func(_ context.Context, lock *lockstep.Lock) error {
			_, err := lock.Fence()
			return err
		})
	}
	bare, err := newBareClient(config.Proxies[0])
	if err != nil {
		return err
	}

	var libraryCosts, bareCosts []float64
	for pairs := warmUpPairs; len(bareCosts) <= rounds; pairs = roundPairs {
		libraryCost, libraryErr := measure(pairs, libraryPair)
		if err := errors.Join(libraryErr, bare.openSession()); err != nil {
			return err
		}
		bareCost, err := measure(pairs, bare.pair)
		if err != nil {
			return err
		}
		libraryCosts = append(libraryCosts, libraryCost)
		bareCosts = append(bareCosts, bareCost)
	}
	libraryCost, bareCost := median(libraryCosts[1:]), median(bareCosts[1:])
	fmt.Printf("%s, CPU time per pair: library %.3f ms, bare %.3f ms, ratio %.2f\n",
		runtime.Version(), libraryCost, bareCost, libraryCost/bareCost)
	return nil
}

// measure returns this process's CPU time per pair, in milliseconds.
func measure(pairs int, pair func(name string) error) (float64, error) {
	before := cpuTime()
	results := make(chan error)
	for caller := range callers {
		go func() {
			name := fmt.Sprint("/ls/cost/", caller)
			var err error
			for i := 0; i < pairs/callers && err == nil; i++ {
				err = pair(name)
			}
			results <- err
		}()
	}
	var err error
	for range callers {
		err = errors.Join(err, <-results)
	}
	return (cpuTime() - before).Seconds() * 1000 / float64(pairs), err
}

func cpuTime() time.Duration {
	var usage syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &usage); err != nil {
		panic(err)
	}
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}

func median(values []float64) float64 {
	return slices.Sorted(slices.Values(values))[len(values)/2]
}

// A bareClient has no timeouts, retries or keep-alives.
type bareClient struct {
	http          http.Client
	url, session  string
	lastRequestID atomic.Uint64
}

func newBareClient(url string) (*bareClient, error) {
	transport := &http.Transport{MaxIdleConnsPerHost: callers, ForceAttemptHTTP2: true, DisableCompression: true}
	if strings.HasPrefix(url, "https://") {
		ca, caErr := os.ReadFile(os.Getenv("LOCKSTEP_TLS_CA"))
		certificate, err := tls.LoadX509KeyPair(os.Getenv("LOCKSTEP_TLS_CERT"), os.Getenv("LOCKSTEP_TLS_KEY"))
		if err := errors.Join(caErr, err); err != nil {
			return nil, err
		}
		transport.TLSClientConfig = &tls.Config{RootCAs: x509.NewCertPool(), Certificates: []tls.Certificate{certificate}}
		transport.TLSClientConfig.RootCAs.AppendCertsFromPEM(ca)
	}
	return &bareClient{http: http.Client{Transport: transport}, url: url}, nil
}

// openSession opens a session that outlasts a round.
func (b *bareClient) openSession() error {
	var reply struct{ Session string }
	err := b.post("open-session", map[string]any{"namespace": "cost", "client_id": "bare", "ttl_ms": 60_000}, &reply)
	b.session = reply.Session
	b.lastRequestID.Store(0)
	return err
}

func (b *bareClient) pair(name string) error {
	var reply struct {
		Grant    struct{ Token string }
		Released bool
	}
	body := map[string]any{"session": b.session, "name": name, "request_id": b.lastRequestID.Add(1)}
	if err := b.post("acquire", body, &reply); err != nil {
		return err
	}
	body["token"] = reply.Grant.Token
	return b.post("release", body, &reply)
}

func (b *bareClient) post(method string, body, reply any) error {
	content, err := json.Marshal(body)
	if err != nil {
		return err
	}
	response, err := b.http.Post(b.url+"/v1/"+method, "application/json", bytes.NewReader(content))
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if content, err = io.ReadAll(response.Body); err != nil {
		return err
	}
	if response.StatusCode != http.StatusOK {
		return fmt.Errorf("%s: %s: %s", method, response.Status, content)
	}
	return json.Unmarshal(content, reply)
}
