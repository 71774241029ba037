// Command pairs acquires and releases locks in a closed loop with etcd's or Lockstep's Go library, for `versus`.
//
// It runs a goroutine for each lock name. ../../src/library.rs describes its arguments and its output.
package main

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"os"
	"strings"
	"sync"
	"time"

	etcd "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"lockstep"
	"versus/internal/mtls"
)

const (
	retryDelay     = 100 * time.Millisecond
	reportInterval = 100 * time.Millisecond
)

var useTLS = flag.Bool("tls", false, "use mutual TLS, with -ca, -cert and -key")

// A pair acquires one lock, waiting if necessary, and releases it.
type pair func(context.Context) error

// A client prepares the pair for a lock.
type client func(name string) (pair, error)

func connectEtcd(endpoint string, ttl time.Duration, config *tls.Config) (client, error) {
	api, err := etcd.New(etcd.Config{Endpoints: []string{endpoint}, TLS: config})
	if err != nil {
		return nil, err
	}
	return func(name string) (pair, error) {
		// Mutexes that share a session would not exclude each other.
		session, err := concurrency.NewSession(api, concurrency.WithTTL(int(ttl.Seconds())))
		if err != nil {
			return nil, err
		}
		mutex := concurrency.NewMutex(session, name)
		return func(ctx context.Context) error {
			if err := mutex.Lock(ctx); err != nil {
				return err
			}
			return mutex.Unlock(ctx)
		}, nil
	}, nil
}

func connectLockstep(endpoint string, ttl time.Duration, config *tls.Config) (client, error) {
	api, err := lockstep.New(lockstep.Config{Proxies: []string{endpoint}, TTL: ttl, TLS: config, IgnoreEnvironment: true})
	if err != nil {
		return nil, err
	}
	return func(name string) (pair, error) {
		return func(ctx context.Context) error {
			return api.Do(ctx, name, func(context.Context, *lockstep.Lock) error { return nil })
		}, nil
	}, nil
}

type totals struct {
	mutex     sync.Mutex
	Done      uint64 `json:"done"`
	Errors    uint64 `json:"errors"`
	LastError string `json:"last_error,omitempty"`
}

func (t *totals) record(err error) {
	t.mutex.Lock()
	defer t.mutex.Unlock()
	if err == nil {
		t.Done++
		return
	}
	t.Errors++
	t.LastError = err.Error()
}

func (t *totals) print() error {
	t.mutex.Lock()
	defer t.mutex.Unlock()
	return json.NewEncoder(os.Stdout).Encode(t)
}

// loadTLS returns nil for plaintext.
func loadTLS() (*tls.Config, error) {
	if !*useTLS {
		return nil, nil
	}
	return mtls.Load()
}

func preparePairs(library string, endpoints []string, ttl time.Duration, names []string) ([]pair, error) {
	connect := map[string]func(string, time.Duration, *tls.Config) (client, error){
		"etcd":     connectEtcd,
		"lockstep": connectLockstep,
	}[library]
	if connect == nil {
		return nil, fmt.Errorf("the library must be etcd or lockstep")
	}
	config, err := loadTLS()
	if err != nil {
		return nil, err
	}
	var shared []client
	for _, endpoint := range endpoints {
		connected, err := connect(endpoint, ttl, config)
		if err != nil {
			return nil, err
		}
		shared = append(shared, connected)
	}
	var pairs []pair
	for index, name := range names {
		prepared, err := shared[index%len(shared)](name)
		if err != nil {
			return nil, err
		}
		pairs = append(pairs, prepared)
	}
	return pairs, nil
}

func main() {
	flag.Parse()
	ttl, err := time.ParseDuration(flag.Arg(2) + "s")
	if err != nil {
		log.Fatal(err)
	}
	pairs, err := preparePairs(flag.Arg(0), strings.Split(flag.Arg(1), ","), ttl, flag.Args()[3:])
	if err != nil {
		log.Fatal(err)
	}
	var counted totals
	for _, run := range pairs {
		go func() {
			for {
				err := run(context.Background())
				counted.record(err)
				if err != nil {
					time.Sleep(retryDelay)
				}
			}
		}()
	}
	for range time.Tick(reportInterval) {
		if err := counted.print(); err != nil {
			log.Fatal(err)
		}
	}
}
