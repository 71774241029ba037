// Command etcd-storm takes etcd's official client through a reconnect storm, for `versus storm`.
//
// Each client has one connection to one member, and holds a concurrency.Mutex. The command prints "ready" once all
// have their locks, and waits for SIGUSR1. It then drops every connection, and prints one line of JSON at the end.
package main

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"net"
	"os"
	"os/signal"
	"strings"
	"sync"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"versus/internal/mtls"
)

var (
	endpoints = flag.String("endpoints", "", "comma-separated URLs; each client gets one")
	count     = flag.Int("clients", 400, "the number of clients")
	ttl       = flag.Duration("ttl", 12*time.Second, "the TTL of each lease")
	delay     = flag.Duration("delay", time.Second, "the time from the signal to the storm")
	window    = flag.Duration("window", time.Second, "reconnects are spread evenly over this time")
	duration  = flag.Duration("duration", 30*time.Second, "the time from the signal to the report")
	control   = flag.Bool("control", false, "keep the connections, to measure the keep-alives alone")
)

type report struct {
	// For each client that returned, the time since the connections dropped.
	ReturnsMs []int64 `json:"returns_ms"`
	LocksLost int     `json:"locks_lost"`
	// Connections opened since the drop.
	Dials int `json:"dials"`
}

type client struct {
	session *concurrency.Session

	mu          sync.Mutex
	conn        net.Conn
	reconnectAt time.Time // Zero before the storm.
	returnedAt  time.Time
	dials       int
}

func (c *client) open(endpoint, lock string, config *tls.Config) error {
	api, err := clientv3.New(clientv3.Config{
		Endpoints:   []string{endpoint},
		TLS:         config,
		Logger:      zap.NewNop(),
		DialOptions: []grpc.DialOption{grpc.WithContextDialer(c.dial), grpc.WithChainStreamInterceptor(c.observe)},
	})
	if err != nil {
		return err
	}
	if c.session, err = concurrency.NewSession(api, concurrency.WithTTL(int(ttl.Seconds()))); err != nil {
		return err
	}
	return concurrency.NewMutex(c.session, lock).TryLock(context.Background())
}

// dial waits for the end of the client's outage. An error would add gRPC's backoff to it.
func (c *client) dial(ctx context.Context, address string) (net.Conn, error) {
	c.mu.Lock()
	outage := time.Until(c.reconnectAt)
	c.mu.Unlock()
	time.Sleep(outage)
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
	if err != nil {
		return nil, err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.conn = conn
	c.dials++
	return conn, nil
}

func (c *client) drop(reconnectAt time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.reconnectAt = reconnectAt
	c.dials = 0
	c.conn.Close()
}

// observe wraps the keep-alive streams that open after the drop. A client has no other streams.
func (c *client) observe(ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string,
	open grpc.Streamer, options ...grpc.CallOption) (grpc.ClientStream, error) {
	stream, err := open(ctx, desc, conn, method, options...)
	c.mu.Lock()
	defer c.mu.Unlock()
	if err != nil || c.reconnectAt.IsZero() {
		return stream, err
	}
	return &keepAlives{ClientStream: stream, client: c, openedAt: time.Now()}, nil
}

// keepAlives records the first renewal of a lease as its client's return.
//
// A reconnected client sends nothing until its next keep-alive is due, whereas Lockstep's renews at once. That idle
// time says nothing about the cluster, so it is subtracted.
type keepAlives struct {
	grpc.ClientStream
	client      *client
	openedAt    time.Time
	firstSentAt time.Time // Guarded by client.mu.
}

func (k *keepAlives) SendMsg(request any) error {
	k.client.mu.Lock()
	if k.firstSentAt.IsZero() {
		k.firstSentAt = time.Now()
	}
	k.client.mu.Unlock()
	return k.ClientStream.SendMsg(request)
}

func (k *keepAlives) RecvMsg(response any) error {
	if err := k.ClientStream.RecvMsg(response); err != nil {
		return err
	}
	isRenewed := response.(interface{ GetTTL() int64 }).GetTTL() > 0
	k.client.mu.Lock()
	defer k.client.mu.Unlock()
	if isRenewed && k.client.returnedAt.IsZero() && !k.client.isLost() {
		k.client.returnedAt = k.openedAt.Add(time.Since(k.firstSentAt))
	}
	return nil
}

// isLost reports whether the lease has expired, or the client has had no renewal for a TTL.
func (c *client) isLost() bool {
	select {
	case <-c.session.Done():
		return true
	default:
		return false
	}
}

// openAll spreads the opens over one keep-alive interval, to even out the load.
func openAll(config *tls.Config) []*client {
	urls := strings.Split(*endpoints, ",")
	clients := make([]*client, *count)
	var opening sync.WaitGroup
	for i := range clients {
		clients[i] = new(client)
		opening.Add(1)
		go func(i int) {
			defer opening.Done()
			time.Sleep(*ttl / 3 * time.Duration(i) / time.Duration(*count))
			if err := clients[i].open(urls[i%len(urls)], fmt.Sprintf("/storm/%d", i), config); err != nil {
				log.Fatalf("client %d failed to get its lock: %v", i, err)
			}
		}(i)
	}
	opening.Wait()
	return clients
}

func summarize(clients []*client, droppedAt time.Time) report {
	result := report{ReturnsMs: []int64{}}
	for _, c := range clients {
		c.mu.Lock()
		if !c.returnedAt.IsZero() {
			result.ReturnsMs = append(result.ReturnsMs, c.returnedAt.Sub(droppedAt).Milliseconds())
		}
		if c.isLost() {
			result.LocksLost++
		}
		result.Dials += c.dials
		c.mu.Unlock()
	}
	return result
}

func main() {
	flag.Parse()
	start := make(chan os.Signal, 1)
	signal.Notify(start, syscall.SIGUSR1)
	config, err := mtls.Load()
	if err != nil {
		log.Fatal(err)
	}
	clients := openAll(config)
	fmt.Println("ready")
	<-start

	end := time.After(*duration)
	time.Sleep(*delay)
	droppedAt := time.Now()
	if !*control {
		for i, c := range clients {
			c.drop(droppedAt.Add(*window * time.Duration(i+1) / time.Duration(*count)))
		}
	}
	<-end
	if err := json.NewEncoder(os.Stdout).Encode(summarize(clients, droppedAt)); err != nil {
		log.Fatal(err)
	}
}
