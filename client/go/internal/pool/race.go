// Races a TCP connect that gets no answer. See docs/design/http-clients.md.

package pool

import (
	"context"
	"errors"
	"math/rand/v2"
	"net"
	"syscall"
	"time"
)

const (
	// raceInterval is the mean time between a dial's sockets. After raceBackoffAfter, raceBackoffInterval applies.
	raceInterval        = 250 * time.Millisecond
	raceBackoffAfter    = 3 * time.Second
	raceBackoffInterval = 2 * time.Second
	// extraSocketsMax limits a dial's sockets beside its first. Another one replaces the oldest.
	extraSocketsMax = 2
)

var errOvertaken = errors.New("another socket has connected")

// raceConnect opens sockets until one connects, and closes the others. A balancer may route each to another host, whereas
// the kernel's retransmissions all go to the same one.
//
// The first socket stays open in case the path is only slow, and only its failure ends the race.
func raceConnect(ctx context.Context, target string) (net.Conn, error) {
	ctx, cancelAll := context.WithCancelCause(ctx)
	defer cancelAll(nil)
	ended := make(chan struct{})
	defer close(ended)
	winner := make(chan net.Conn)
	openExtra := func(ctx context.Context) {
		socket, err := new(net.Dialer).DialContext(ctx, "tcp", target)
		if err != nil {
			return
		}
		cancelAll(errOvertaken)
		select {
		case winner <- socket:
		case <-ended:
			socket.Close()
		}
	}
	dialer := net.Dialer{Control: func(_, _ string, first syscall.RawConn) error {
		go openExtras(ctx, first, openExtra)
		return nil
	}}
	// The first socket uses this goroutine, because a handover to another is slow in a process that lacks CPU time.
	socket, err := dialer.DialContext(ctx, "tcp", target)
	if err != nil && context.Cause(ctx) == errOvertaken {
		return <-winner, nil
	}
	return socket, err
}

// openExtras calls open at intervals, until ctx ends or the first socket has connected.
func openExtras(ctx context.Context, first syscall.RawConn, open func(context.Context)) {
	startedAt := time.Now()
	var cancels []context.CancelFunc
	for {
		select {
		case <-ctx.Done():
			return
		case <-time.After(raceDelay(time.Since(startedAt))):
		}
		if isConnected(first) {
			// Its goroutine is only waiting for CPU time.
			return
		}
		if len(cancels) == extraSocketsMax {
			cancels[0]()
			cancels = cancels[1:]
		}
		extra, cancel := context.WithCancel(ctx)
		cancels = append(cancels, cancel)
		go open(extra)
	}
}

// raceDelay returns the time until the next socket, with a jitter of 20%.
func raceDelay(elapsed time.Duration) time.Duration {
	interval := raceInterval
	if elapsed >= raceBackoffAfter {
		interval = raceBackoffInterval
	}
	return time.Duration(float64(interval) * (0.8 + 0.4*rand.Float64()))
}
