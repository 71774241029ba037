// One connection: HTTP/2 if TLS negotiates it, and otherwise HTTP/1.1.

package pool

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"sync/atomic"
	"time"

	"lockstep/internal/testhook"
)

// streamsMax leaves room for probes and unconfirmed resets within the 100 streams that common load balancers allow.
const streamsMax = 90

// probeBytesMax has room for a load balancer's error page.
const probeBytesMax = 64 << 10

// replaceInterval is the shortest time between two retirements of a lane's misdirected connections.
const replaceInterval = 100 * time.Millisecond

// ErrNotSent means that a connection takes no more requests, and that this one was not executed.
var ErrNotSent = errors.New("the proxy is closing the connection")

// A Connection is one socket to a proxy.
type Connection struct {
	lane   *lane
	socket *socket
	// transport has only this socket. Its attempts to dial another fail with ErrNotSent.
	transport *http.Transport
	callsMax  int
	// tls has the credentials of the handshake, and is nil for plaintext.
	tls *tls.Config
	// isRetired means that the connection gets no new calls, and closes after its last one.
	isRetired atomic.Bool

	// The pool's mutex guards these.
	calls  int
	usedAt time.Time
	// responsive ends when the connection goes silent, and is replaced if it responds after all.
	responsive    context.Context
	endResponsive context.CancelFunc
	// needsSuccessor means that the lane's next new connection retires this one.
	needsSuccessor bool
}

func connect(ctx context.Context, l *lane) (*Connection, error) {
	a := l.address
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	port := cmp.Or(a.proxy.url.Port(), a.proxy.url.Scheme)
	tcp, err := openSocket(ctx, net.JoinHostPort(a.ip, port))
	if err != nil {
		return nil, err
	}
	c := &Connection{lane: l, socket: &socket{Conn: tcp, activity: &a.http1}, callsMax: 1}
	if a.proxy.url.Scheme == "http" {
		c.transport = newTransport(c.socket)
	} else if err := c.handshake(ctx); err != nil {
		tcp.Close()
		return nil, err
	}
	c.usedAt = time.Now()
	c.markResponsive()
	return c, nil
}

func openSocket(ctx context.Context, target string) (net.Conn, error) {
	if dialFake := testhook.DialerOf(target); dialFake != nil {
		return dialFake(ctx)
	}
	return raceConnect(ctx, target)
}

func (c *Connection) handshake(ctx context.Context) error {
	a := c.lane.address
	socket := &turnTaker{Conn: c.socket, ctx: ctx}
	if err := socket.startTurn(); err != nil {
		return err
	}
	config := a.pool.tls()
	config.ServerName = cmp.Or(config.ServerName, a.proxy.url.Hostname())
	config.NextProtos = protocols()
	c.tls = config
	stream := tls.Client(socket, config)
	err := stream.HandshakeContext(ctx)
	socket.endTurn()
	if err != nil {
		return err
	}
	c.transport = newTransport(stream)
	if stream.ConnectionState().NegotiatedProtocol != "h2" {
		return nil
	}
	c.callsMax = streamsMax
	c.socket.activity = &activity{}
	// The transport shares a connection only after a first request has set it up.
	return c.probe(ctx)
}

// protocols returns the ALPN names that net/http would offer. GODEBUG or a build tag can disable HTTP/2.
func protocols() []string {
	transport := &http.Transport{ForceAttemptHTTP2: true, TLSClientConfig: &tls.Config{}}
	return transport.Clone().TLSClientConfig.NextProtos
}

func newTransport(stream net.Conn) *http.Transport {
	var isTaken atomic.Bool
	dial := func(context.Context, string, string) (net.Conn, error) {
		if isTaken.Swap(true) {
			return nil, ErrNotSent
		}
		return stream, nil
	}
	return &http.Transport{DialContext: dial, DialTLSContext: dial, ForceAttemptHTTP2: true, DisableCompression: true}
}

// RoundTrip sends a request once. It follows no redirects, which could leak a token.
func (c *Connection) RoundTrip(request *http.Request) (*http.Response, error) {
	c.socket.isAwaited.Store(true)
	response, err := c.transport.RoundTrip(request)
	if err == nil {
		c.lane.address.hasResponded.Store(true)
		if response.Close {
			c.isRetired.Store(true)
		}
		return response, nil
	}
	// HTTP/2 can abandon one request without harm to the connection.
	if !c.isMultiplexed() || request.Context().Err() == nil {
		c.isRetired.Store(true)
	}
	if errors.Is(err, net.ErrClosed) {
		return nil, ErrSilent // The monitor has closed the socket.
	}
	if request.Context().Err() == nil && c.mayBeClientPort(err) {
		return nil, fmt.Errorf("no HTTP response (%w); check that this is a proxy's port, and not a node's client port", err)
	}
	return nil, err
}

// mayBeClientPort reports whether a node could have caused a request's failure. A node offers no HTTP/2, and closes the
// connection or replies in its own protocol. A load balancer without backends looks the same, so this is only a hint.
func (c *Connection) mayBeClientPort(err error) bool {
	var network *net.OpError
	isAlert := errors.As(err, &network) && network.Op == "remote error"
	return !isAlert && !c.isMultiplexed() && !c.lane.address.hasResponded.Load()
}

// AfterSilence calls abort if the connection goes silent before stop is called.
func (c *Connection) AfterSilence(abort func()) (stop func() bool) {
	mu := &c.lane.address.pool.mu
	mu.Lock()
	defer mu.Unlock()
	return context.AfterFunc(c.responsive, abort)
}

// OnTimeout records that a call got no response.
func (c *Connection) OnTimeout(sentAt time.Time) {
	a := c.lane.address
	a.pool.mu.Lock()
	defer a.pool.mu.Unlock()
	if c.isMultiplexed() {
		// Even if probes succeed, a new connection may reach a better proxy behind a load balancer.
		c.needsSuccessor = true
	} else {
		a.probeIdle(sentAt)
	}
}

// OnMisdirected records that the connection leads to a proxy that cannot serve this client. Behind a load balancer, a new
// one may reach another. If none does, a handshake for each retry would be wasted, so a lane paces the replacements.
func (c *Connection) OnMisdirected() {
	mu := &c.lane.address.pool.mu
	mu.Lock()
	defer mu.Unlock()
	if time.Since(c.lane.replacedAt) >= replaceInterval && !c.isRetired.Swap(true) {
		c.lane.replacedAt = time.Now()
	}
}

// drop aborts the connection's calls, and gives it no more. An HTTP/2 connection stays open until it has a successor,
// and is used again if it answers a probe first: an overloaded proxy may need longer for a handshake than a TTL allows.
func (c *Connection) drop() {
	c.endResponsive()
	if !c.isMultiplexed() {
		c.close()
	} else if c.socket.quietTicks < probeTicks {
		go c.probe(c.lane.address.pool.open)
	}
}

func (c *Connection) markResponsive() {
	c.responsive, c.endResponsive = context.WithCancel(context.Background())
	c.needsSuccessor = false
}

// Done ends a call, whose response must be closed.
func (c *Connection) Done() {
	mu := &c.lane.address.pool.mu
	mu.Lock()
	defer mu.Unlock()
	c.calls--
	c.usedAt = time.Now()
	c.lane.offer(c)
}

// probe succeeds on any response, whatever its status.
func (c *Connection) probe(ctx context.Context) error {
	a := c.lane.address
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, a.proxy.base+"/readyz", nil)
	if err != nil {
		return err
	}
	response, err := c.RoundTrip(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if response.StatusCode == http.StatusServiceUnavailable && a.pool.onUnready != nil {
		a.pool.onUnready(Route{proxy: a.proxy, address: a})
	}
	_, err = io.Copy(io.Discard, io.LimitReader(response.Body, probeBytesMax))
	return err
}

// isOutdated reports whether the handshake used other CAs or another certificate than current has.
func (c *Connection) isOutdated(current *tls.Config) bool {
	if c.tls == nil {
		return false
	}
	isSameChain := func(a, b tls.Certificate) bool { return slices.EqualFunc(a.Certificate, b.Certificate, bytes.Equal) }
	return !c.tls.RootCAs.Equal(current.RootCAs) || !slices.EqualFunc(c.tls.Certificates, current.Certificates, isSameChain)
}

func (c *Connection) isMultiplexed() bool { return c.callsMax > 1 }

func (c *Connection) isDropped() bool { return c.responsive.Err() != nil }

func (c *Connection) isFinished() bool { return c.isRetired.Load() || c.socket.isClosed.Load() }

func (c *Connection) hasRoom() bool { return c.calls < c.callsMax && !c.isFinished() && !c.isDropped() }

// close fails the connection's calls, and ends the transport's goroutines. It does not block.
func (c *Connection) close() {
	c.socket.Close()
	c.lane.connections = slices.DeleteFunc(c.lane.connections, func(other *Connection) bool { return other == c })
}

// A socket records its activity for the monitor.
type socket struct {
	net.Conn
	*activity
	isClosed atomic.Bool
}

func (s *socket) Read(buffer []byte) (int, error) {
	count, err := s.Conn.Read(buffer)
	if count > 0 {
		s.hasRead.Store(true)
		s.isAwaited.Store(false)
	}
	return count, err
}

func (s *socket) Close() error {
	s.isClosed.Store(true)
	return s.Conn.Close()
}
