// Races a TCP connect that gets no answer. See docs/design/http-clients.md.

package pool

import (
	"context"
	"math/rand/v2"
	"net"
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

type connectResult struct {
	socket net.Conn
	err    error
}

// raceConnect opens sockets until one connects, and closes the others. A balancer may route each to another host, whereas
// the kernel's retransmissions all go to the same one.
//
// The first socket stays open in case the path is only slow, and only its failure ends the race.
func raceConnect(ctx context.Context, target string) (net.Conn, error) {
	ctx, cancelAll := context.WithCancel(ctx)
	defer cancelAll()
	ended := make(chan struct{})
	defer close(ended)
	results := make(chan connectResult)
	open := func(ctx context.Context, isExtra bool) {
		socket, err := new(net.Dialer).DialContext(ctx, "tcp", target)
		if err != nil && isExtra {
			return
		}
		select {
		case results <- connectResult{socket: socket, err: err}:
		case <-ended:
			if err == nil {
				socket.Close()
			}
		}
	}

	startedAt := time.Now()
	go open(ctx, false)
	var cancelExtras []context.CancelFunc
	for {
		select {
		case result := <-results:
			return result.socket, result.err
		case <-time.After(raceDelay(time.Since(startedAt))):
		}
		if len(cancelExtras) == extraSocketsMax {
			cancelExtras[0]()
			cancelExtras = cancelExtras[1:]
		}
		extra, cancel := context.WithCancel(ctx)
		cancelExtras = append(cancelExtras, cancel)
		go open(extra, true)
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
