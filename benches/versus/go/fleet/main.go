// Command fleet plays many processes that each hold one lock, with etcd's or Lockstep's Go library, for `versus fleet`.
//
// Each client has its own instance of the library, and so its own TLS connections. The command prints "ready" once all
// have their locks. After SIGUSR1, it replaces every client, and prints "replaced". It fails if a lock is lost.
package main

import (
	"context"
	"crypto/tls"
	"errors"
	"flag"
	"fmt"
	"log"
	"os"
	"os/signal"
	"strings"
	"sync"
	"syscall"
	"time"

	etcd "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.uber.org/zap"
	"lockstep"
	"versus/internal/mtls"
)

var (
	library   = flag.String("library", "", "etcd or lockstep")
	endpoints = flag.String("endpoints", "", "comma-separated etcd members or Lockstep proxies; each client gets one")
	count     = flag.Int("clients", 2000, "the number of clients")
	ttl       = flag.Duration("ttl", 10*time.Second, "the TTL of sessions")
	rollout   = flag.Duration("rollout", 40*time.Second, "clients start, and are replaced, evenly over this time")
	lifetime  = flag.Duration("lifetime", 5*time.Minute, "the time after which this program exits")
)

// A holder is a client that has its lock.
type holder struct {
	// held ends when the lock is lost or released.
	held context.Context
	// exit ends the session, which releases the lock, and closes the connections.
	exit func() error
}

type holdFunc func(endpoint, name string, config *tls.Config) (holder, error)

func holdEtcd(endpoint, name string, config *tls.Config) (holder, error) {
	api, err := etcd.New(etcd.Config{Endpoints: []string{endpoint}, TLS: config, Logger: zap.NewNop()})
	if err != nil {
		return holder{}, err
	}
	session, err := concurrency.NewSession(api, concurrency.WithTTL(int(ttl.Seconds())))
	if err != nil {
		return holder{}, err
	}
	exit := func() error { return errors.Join(session.Close(), api.Close()) }
	return holder{held: session.Ctx(), exit: exit}, concurrency.NewMutex(session, name).Lock(context.Background())
}

func holdLockstep(endpoint, name string, config *tls.Config) (holder, error) {
	api, err := lockstep.New(lockstep.Config{Proxies: []string{endpoint}, TTL: *ttl, TLS: config, IgnoreEnvironment: true})
	if err != nil {
		return holder{}, err
	}
	lock, err := api.Acquire(context.Background(), name)
	if err != nil {
		return holder{}, err
	}
	return holder{held: lock.Context(), exit: api.Close}, nil
}

// roll gives every lock a new holder, after its old one has exited.
func roll(holders []holder, hold holdFunc, config *tls.Config) {
	addresses := strings.Split(*endpoints, ",")
	var rolling sync.WaitGroup
	for index, old := range holders {
		rolling.Go(func() {
			time.Sleep(*rollout * time.Duration(index) / time.Duration(len(holders)))
			if old.held != nil {
				check(index, "keep", context.Cause(old.held))
				check(index, "release", old.exit())
			}
			next, err := hold(addresses[index%len(addresses)], fmt.Sprintf("/ls/fleet/%d", index), config.Clone())
			check(index, "acquire", err)
			holders[index] = next
		})
	}
	rolling.Wait()
	for index, current := range holders {
		check(index, "keep", context.Cause(current.held))
	}
}

func check(client int, action string, err error) {
	if err != nil {
		log.Fatalf("client %d did not %s its lock: %v", client, action, err)
	}
}

func main() {
	flag.Parse()
	time.AfterFunc(*lifetime, func() { log.Fatal("the lifetime has ended") })
	hold := map[string]holdFunc{"etcd": holdEtcd, "lockstep": holdLockstep}[*library]
	if hold == nil {
		log.Fatal("-library must be etcd or lockstep")
	}
	config, err := mtls.Load()
	if err != nil {
		log.Fatal(err)
	}
	requests := make(chan os.Signal, 1)
	signal.Notify(requests, syscall.SIGUSR1)
	holders := make([]holder, *count)
	roll(holders, hold, config)
	fmt.Println("ready")
	for range requests {
		roll(holders, hold, config)
		fmt.Println("replaced")
	}
}
