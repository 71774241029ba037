// Runs work under a lock, through the gRPC proxy. See ../README.md.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"log"
	"os"
	"os/signal"
	"strings"
	"sync"
	"syscall"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/status"

	pb "lockstep/v1"
)

const ttl = 6 * time.Second

var errLost = errors.New("lock lost")

// A Hold is valid until its local deadline, which each acknowledged keep-alive extends.
type Hold struct {
	mutex    sync.Mutex
	deadline time.Time
	fence    uint64
}

// Fence returns the number to send with every write. It reads the clock, because after a pause of the
// process, the work can resume before any timer fires.
func (h *Hold) Fence() (uint64, error) {
	h.mutex.Lock()
	defer h.mutex.Unlock()
	if !time.Now().Before(h.deadline) {
		return 0, errLost
	}
	return h.fence, nil
}

// setDeadline never revives an expired hold.
func (h *Hold) setDeadline(deadline time.Time) {
	h.mutex.Lock()
	defer h.mutex.Unlock()
	if time.Now().Before(h.deadline) {
		h.deadline = deadline
	}
}

// call repeats a request until it gets an answer, and returns when the last attempt was sent. A load balancer
// can report a dead proxy as Internal or Canceled.
func call[Request, Reply any](ctx context.Context, timeout time.Duration,
	method func(context.Context, Request, ...grpc.CallOption) (Reply, error), request Request,
) (Reply, time.Time, error) {
	for {
		attempt, cancel := context.WithTimeout(ctx, timeout)
		sent := time.Now()
		reply, err := method(attempt, request)
		cancel()
		switch status.Code(err) {
		case codes.Unavailable, codes.DeadlineExceeded, codes.ResourceExhausted, codes.Internal, codes.Canceled:
			if ctx.Err() == nil {
				log.Printf("retrying: %v", err)
			}
			select {
			case <-time.After(200 * time.Millisecond):
				continue
			case <-ctx.Done():
			}
		}
		return reply, sent, err
	}
}

// keepAlive renews the session until ctx ends or the hold is lost.
func keepAlive(ctx context.Context, client pb.LockServiceClient, session string, hold *Hold, deadline time.Time) {
	for {
		bounded, cancel := context.WithDeadline(ctx, deadline)
		select {
		case <-time.After(time.Until(deadline) - ttl*2/3):
		case <-bounded.Done():
		}
		reply, sent, err := call(bounded, ttl/3, client.KeepAlive, &pb.KeepAliveRequest{Session: session})
		cancel()
		// The session has one lock, so a change means that it was revoked or asked for.
		if _, lost := hold.Fence(); lost != nil || err != nil || reply.ChangeCounter != 0 {
			hold.setDeadline(time.Time{})
			return
		}
		// Validity counts from the send, not from the reply.
		deadline = sent.Add(time.Duration(reply.WaitedMs+reply.ValidMs) * time.Millisecond)
		hold.setDeadline(deadline)
	}
}

// WithLock waits for a lock, runs work, and releases the lock. The work's context ends if the lock is lost.
func WithLock(ctx context.Context, client pb.LockServiceClient, name string,
	work func(context.Context, *Hold) error,
) error {
	namespace, _, _ := strings.Cut(strings.TrimPrefix(name, "/ls/"), "/")
	open := &pb.OpenSessionRequest{Namespace: namespace, ClientId: "go", TtlMs: uint32(ttl.Milliseconds())}
	session, sent, err := call(ctx, ttl/3, client.OpenSession, open)
	if err != nil {
		return err
	}
	// Cancelling an Acquire call does not leave the queue. Closing the session does, and releases the lock.
	// This needs a new context, because ctx may have ended. If it fails, the session expires.
	defer func() {
		closing, cancel := context.WithTimeout(context.Background(), ttl/2)
		defer cancel()
		call(closing, ttl/3, client.CloseSession, &pb.CloseSessionRequest{Session: session.Session})
	}()

	hold := &Hold{deadline: sent.Add(time.Duration(session.WaitedMs+session.ValidMs) * time.Millisecond)}
	// The session must outlive ctx, until the work has stopped.
	alive, stopKeepAlives := context.WithCancel(context.Background())
	defer stopKeepAlives()
	held, stopWork := context.WithCancel(ctx)
	go func() {
		keepAlive(alive, client, session.Session, hold, hold.deadline)
		stopWork()
	}()

	// Repeating the same request id keeps the position in the queue.
	acquire := &pb.AcquireRequest{Session: session.Session, Name: name, RequestId: 1, WaitMs: 24 * 3600 * 1000}
	reply := &pb.AcquireResponse{Outcome: pb.Outcome_OUTCOME_QUEUED}
	for err == nil && reply.Outcome == pb.Outcome_OUTCOME_QUEUED {
		reply, _, err = call(held, 15*time.Second, client.Acquire, acquire)
	}
	if err == nil && reply.Outcome != pb.Outcome_OUTCOME_GRANTED {
		err = fmt.Errorf("%s was not granted: %v", name, reply.Outcome)
	}
	if err == nil {
		hold.mutex.Lock()
		hold.fence = reply.Grant.Fence
		hold.mutex.Unlock()
		err = work(held, hold)
	}
	if _, lost := hold.Fence(); lost != nil {
		return lost
	}
	return err
}

func dial() *grpc.ClientConn {
	address, security := os.Getenv("LOCKSTEP_PROXY"), grpc.WithInsecure()
	if address == "" {
		address = "127.0.0.1:7410"
	}
	if ca := os.Getenv("LOCKSTEP_TLS_CA"); ca != "" {
		config := &tls.Config{RootCAs: x509.NewCertPool()}
		config.RootCAs.AppendCertsFromPEM(must(os.ReadFile(ca)))
		if cert := os.Getenv("LOCKSTEP_TLS_CERT"); cert != "" {
			config.Certificates = []tls.Certificate{must(tls.LoadX509KeyPair(cert, os.Getenv("LOCKSTEP_TLS_KEY")))}
		}
		security = grpc.WithTransportCredentials(credentials.NewTLS(config))
	}
	options := []grpc.DialOption{security}
	if file := os.Getenv("LOCKSTEP_TOKEN_FILE"); file != "" {
		options = append(options, grpc.WithPerRPCCredentials(token(strings.TrimSpace(string(must(os.ReadFile(file)))))))
	}
	return must(grpc.Dial(address, options...))
}

type token string

func (t token) RequireTransportSecurity() bool { return true }

func (t token) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return map[string]string{"authorization": "Bearer " + string(t)}, nil
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	if len(os.Args) != 3 {
		log.Fatal("usage: lock NAME SECONDS")
	}
	duration := must(time.ParseDuration(os.Args[2] + "s"))
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	err := WithLock(ctx, pb.NewLockServiceClient(dial()), os.Args[1], func(ctx context.Context, hold *Hold) error {
		for end := time.Now().Add(duration); ; {
			fence, err := hold.Fence()
			if err != nil {
				return err
			}
			fmt.Println("writing with fence", fence)
			if time.Now().After(end) {
				return nil
			}
			select {
			case <-time.After(100 * time.Millisecond):
			case <-ctx.Done():
				return ctx.Err()
			}
		}
	})
	if err != nil {
		log.Fatal(err)
	}
}
