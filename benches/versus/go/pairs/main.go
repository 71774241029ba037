// Command pairs acquires and releases locks in a closed loop with etcd's or Lockstep's Go library, for `versus`.
//
// It reads one lock name per argument, and runs a goroutine for each. Once all have started, it prints "ready".
// It then answers every SIGUSR1 with one line of JSON that has its totals, until it is killed or its lifetime ends.
package main

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"os"
	"os/signal"
	"sync"
	"syscall"
	"time"

	etcd "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"lockstep"
	"versus/internal/mtls"
)

const retryDelay = 100 * time.Millisecond

var (
	library  = flag.String("library", "", "etcd or lockstep")
	endpoint = flag.String("endpoint", "", "the address of an etcd member or of a Lockstep proxy")
	clients  = flag.Int("clients", 1, "the number of library clients that the goroutines share")
	useTLS   = flag.Bool("tls", false, "use mutual TLS, with -ca, -cert and -key")
	ttl      = flag.Duration("ttl", 30*time.Second, "the TTL of sessions")
	lifetime = flag.Duration("lifetime", time.Minute, "the time after which this program exits")
)

// A pair acquires one lock, waiting if necessary, and releases it.
type pair func(context.Context) error

// A client prepares the pair for a lock.
type client func(name string) (pair, error)

func connectEtcd(config *tls.Config) (client, error) {
	api, err := etcd.New(etcd.Config{Endpoints: []string{*endpoint}, TLS: config})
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

func connectLockstep(config *tls.Config) (client, error) {
	api, err := lockstep.New(lockstep.Config{Proxies: []string{*endpoint}, TTL: *ttl, TLS: config, IgnoreEnvironment: true})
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

func preparePairs() ([]pair, error) {
	connect := map[string]func(*tls.Config) (client, error){"etcd": connectEtcd, "lockstep": connectLockstep}[*library]
	if connect == nil || *clients < 1 {
		return nil, fmt.Errorf("-library must be etcd or lockstep, and -clients at least 1")
	}
	config, err := loadTLS()
	if err != nil {
		return nil, err
	}
	var shared []client
	for range *clients {
		connected, err := connect(config)
		if err != nil {
			return nil, err
		}
		shared = append(shared, connected)
	}
	var pairs []pair
	for index, name := range flag.Args() {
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
	time.AfterFunc(*lifetime, func() { log.Fatal("the lifetime has ended") })
	requests := make(chan os.Signal, 1)
	signal.Notify(requests, syscall.SIGUSR1)
	pairs, err := preparePairs()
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
	fmt.Println("ready")
	for range requests {
		if err := counted.print(); err != nil {
			log.Fatal(err)
		}
	}
}
