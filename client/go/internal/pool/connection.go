// One connection: HTTP/2 if TLS negotiates it, and otherwise HTTP/1.1.

package pool

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"net"
	"net/http"
	"slices"
	"sync/atomic"
	"time"
)

// streamsMax leaves room for probes and unconfirmed resets within the 100 streams that common load balancers allow.
const streamsMax = 90

// ErrNotSent means that a connection takes no more requests, and that this one was not executed.
var ErrNotSent = errors.New("the proxy is closing the connection")

// A Connection is one socket to a proxy.
type Connection struct {
	lane   *lane
	socket *socket
	// transport has only this socket. Its attempts to dial another fail with ErrNotSent.
	transport *http.Transport
	callsMax  int
	// isRetired means that the connection gets no new calls, and closes after its last one.
	isRetired atomic.Bool
	// isSilent means that the monitor has closed the connection.
	isSilent atomic.Bool

	// The pool's mutex guards these.
	calls      int
	usedAt     time.Time
	quietTicks int
}

func connect(l *lane) (*Connection, error) {
	a := l.address
	ctx, cancel := context.WithTimeout(a.pool.open, connectTimeout)
	defer cancel()
	port := cmp.Or(a.proxy.url.Port(), a.proxy.url.Scheme)
	tcp, err := new(net.Dialer).DialContext(ctx, "tcp", net.JoinHostPort(a.ip, port))
	if err != nil {
		return nil, err
	}
	c := &Connection{lane: l, socket: &socket{Conn: tcp}, callsMax: 1}
	if a.proxy.url.Scheme == "http" {
		c.transport = newTransport(c.socket)
	} else if err := c.handshake(ctx); err != nil {
		tcp.Close()
		return nil, err
	}
	c.usedAt = time.Now()
	return c, nil
}

func (c *Connection) handshake(ctx context.Context) error {
	a := c.lane.address
	config := a.pool.tls.Clone()
	config.ServerName = cmp.Or(config.ServerName, a.proxy.url.Hostname())
	config.NextProtos = protocols()
	stream := tls.Client(c.socket, config)
	if err := stream.HandshakeContext(ctx); err != nil {
		return err
	}
	c.transport = newTransport(stream)
	if stream.ConnectionState().NegotiatedProtocol != "h2" {
		return nil
	}
	c.callsMax = streamsMax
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
		if response.Close {
			c.isRetired.Store(true)
		}
		return response, nil
	}
	// HTTP/2 can abandon one request without harm to the connection.
	if !c.isMultiplexed() || request.Context().Err() == nil {
		c.isRetired.Store(true)
	}
	if c.isSilent.Load() && !errors.Is(err, ErrNotSent) {
		return nil, ErrSilent
	}
	return nil, err
}

// OnTimeout records that a call got no response. A new connection may take another path, or reach another proxy behind
// a load balancer.
func (c *Connection) OnTimeout() {
	a := c.lane.address
	a.pool.mu.Lock()
	defer a.pool.mu.Unlock()
	c.isRetired.Store(true)
	a.closeIdle()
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

func (c *Connection) probe(ctx context.Context) error {
	request, err := http.NewRequestWithContext(ctx, http.MethodHead, c.lane.address.proxy.base+"/livez", nil)
	if err != nil {
		return err
	}
	response, err := c.RoundTrip(request)
	if err != nil {
		return err
	}
	return response.Body.Close()
}

func (c *Connection) isMultiplexed() bool { return c.callsMax > 1 }

func (c *Connection) isUsable() bool { return !c.isRetired.Load() && !c.socket.isClosed.Load() }

func (c *Connection) hasRoom() bool { return c.calls < c.callsMax && c.isUsable() }

// close fails the connection's calls, and ends the transport's goroutines. It does not block.
func (c *Connection) close() {
	c.socket.Close()
	c.lane.connections = slices.DeleteFunc(c.lane.connections, func(other *Connection) bool { return other == c })
}

// A socket records its activity for the monitor.
type socket struct {
	net.Conn
	// hasRead means that data has arrived since the monitor's last tick.
	hasRead atomic.Bool
	// isAwaited means that no data has arrived since the last request, even if its caller has given up.
	isAwaited atomic.Bool
	isClosed  atomic.Bool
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
