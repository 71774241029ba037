// Package pool manages a client's connections to its proxies.
//
// It uses net/http only to speak HTTP on each connection. That package's own pool starts a handshake for every waiting
// call, hides a name's addresses, and keeps handing out connections that have gone silent.
//
// A [Pool] has a proxy per configured URL, and a proxy has an address per IP address of its name. An address has two
// lanes of connections, so that urgent calls never queue behind others. One mutex guards all of them.
package pool

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"math/rand/v2"
	"net"
	"net/url"
	"slices"
	"strings"
	"sync"
	"time"
)

const (
	// connectTimeout limits a lookup, or a connect with its handshake. Both outlive the calls that wait for them.
	connectTimeout = 20 * time.Second
	// lookupInterval is the shortest time between two lookups of a name.
	lookupInterval = 250 * time.Millisecond
	// standbyLookupInterval applies instead to a name that has never been resolved, and that no call needs yet.
	standbyLookupInterval = 10 * time.Second
)

var (
	// ErrSilent means that a proxy, or the path to it, is frozen or very slow.
	ErrSilent     = errors.New("the proxy did not respond in time")
	errSlowLookup = errors.New("the DNS lookup did not finish in time")
	errMoved      = errors.New("the proxy's name has a new address")
)

// A Priority selects a call's lane, and its place in that lane's queue.
type Priority int

const (
	// Ordinary calls can be numerous, and can occupy a connection for a long time.
	Ordinary Priority = iota
	// Borrowing calls are ordinary, but have small requests and replies, so a few may use an urgent HTTP/2 connection.
	Borrowing
	// Urgent calls are short, and have connections of their own.
	Urgent
	// Critical calls are urgent, and go to the front of the queue.
	Critical
)

// Settings configure a [Pool].
type Settings struct {
	// TLS returns the configuration for a new connection, which may modify it.
	TLS func() *tls.Config
	// SilenceMax is how long an address may be unresponsive before calls leave it.
	SilenceMax time.Duration
	// KeepOrder disables the shuffling of proxies and addresses.
	KeepOrder bool
	// OnUnready, if set, is called when a probe gets the status 503. It must not block.
	OnUnready func(Route)
}

// A Pool sends all calls to one address until it fails, and then moves to the next.
type Pool struct {
	tls        func() *tls.Config
	keepOrder  bool
	silenceMax time.Duration
	onUnready  func(Route)
	// open closes all connections when it ends.
	open    context.Context
	proxies []*proxy

	mu sync.Mutex
	// current is an index into proxies.
	current int
}

type proxy struct {
	url *url.URL
	// base is the text of url.
	base string
	// addresses starts with the one in use, and outlasts a failed lookup.
	addresses []*address
	// lookupDone is closed when the latest lookup has ended, at lookedUpAt and with lookupErr.
	lookupDone  chan struct{}
	lookedUpAt  time.Time
	lookupErr   error
	isLookingUp bool
}

// A Route says where an attempt went.
type Route struct {
	proxy *proxy
	// address is nil if the name has not been resolved.
	address *address
	// Candidates is the number of addresses that the name has.
	Candidates int
}

// URL returns the proxy's base URL.
func (r Route) URL() string { return r.proxy.base }

// Take is like [Pool.Take] for an urgent call, but stays with this route's address.
func (r Route) Take(ctx context.Context) (*Connection, error) {
	if r.address == nil {
		return nil, errSlowLookup
	}
	return r.address.take(ctx, Urgent)
}

// New returns a pool that lasts until open ends. It connects on first use.
func New(open context.Context, urls []*url.URL, settings Settings) *Pool {
	p := &Pool{tls: settings.TLS, keepOrder: settings.KeepOrder, silenceMax: settings.SilenceMax, onUnready: settings.OnUnready, open: open}
	for _, u := range urls {
		p.proxies = append(p.proxies, &proxy{url: u, base: u.String()})
	}
	if !p.keepOrder {
		shuffle(p.proxies)
	}
	return p
}

// Take reserves room for one call on a connection, until [Connection.Done]. The route is valid even after an error.
func (p *Pool) Take(ctx context.Context, priority Priority) (*Connection, Route, error) {
	route, err := p.route(ctx)
	if err != nil {
		return nil, route, err
	}
	connection, err := route.address.take(ctx, priority)
	return connection, route, err
}

func (p *Pool) route(ctx context.Context) (Route, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	// A failover during a DNS outage needs the addresses of proxies that have never been used.
	for _, standby := range p.proxies {
		if len(standby.addresses) == 0 && time.Since(standby.lookedUpAt) >= standbyLookupInterval {
			p.lookUp(standby)
		}
	}
	proxy := p.proxies[p.current]
	if len(proxy.addresses) == 0 {
		p.lookUp(proxy)
		done := proxy.lookupDone
		p.mu.Unlock()
		select {
		case <-done:
		case <-ctx.Done():
		case <-time.After(p.silenceMax):
		}
		p.mu.Lock()
	}
	if len(proxy.addresses) == 0 {
		return Route{proxy: proxy}, cmp.Or(proxy.lookupErr, errSlowLookup)
	}
	return Route{proxy: proxy, address: proxy.addresses[0], Candidates: len(proxy.addresses)}, nil
}

// Leave moves on from a route that has failed, unless another call already has, and resolves its name again.
func (p *Pool) Leave(route Route) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.leave(route)
}

func (p *Pool) leave(route Route) {
	proxy := route.proxy
	p.lookUp(proxy)
	if route.address != nil {
		if proxy.addresses[0] != route.address {
			return
		}
		proxy.addresses = append(proxy.addresses[1:], route.address)
	}
	if p.proxies[p.current] == proxy {
		p.current = (p.current + 1) % len(p.proxies)
		// Its addresses may be as old as the client.
		p.lookUp(p.proxies[p.current])
	}
}

// RetireOutdated gives no more calls to the connections whose TLS credentials have been replaced.
func (p *Pool) RetireOutdated() {
	current := p.tls()
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, proxy := range p.proxies {
		for _, a := range proxy.addresses {
			for _, c := range a.connections() {
				if c.isOutdated(current) {
					c.isRetired.Store(true)
				}
			}
		}
	}
}

// Rotation returns the number of failures after which every known address has had a turn.
func (p *Pool) Rotation() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	most := 1
	for _, proxy := range p.proxies {
		most = max(most, len(proxy.addresses))
	}
	return most * len(p.proxies)
}

// lookUp resolves a name in the background, so that a DNS outage does not delay a failover.
func (p *Pool) lookUp(proxy *proxy) {
	if proxy.isLookingUp || time.Since(proxy.lookedUpAt) < lookupInterval {
		return
	}
	proxy.isLookingUp = true
	proxy.lookupDone = make(chan struct{})
	go func() {
		ctx, cancel := context.WithTimeout(p.open, connectTimeout)
		defer cancel()
		ips, err := net.DefaultResolver.LookupHost(ctx, proxy.url.Hostname())
		if !p.keepOrder {
			ips = shuffleWithinFamilies(ips)
		}

		p.mu.Lock()
		defer p.mu.Unlock()
		if len(ips) > 0 {
			p.setAddresses(proxy, ips)
		}
		proxy.isLookingUp = false
		proxy.lookedUpAt = time.Now()
		proxy.lookupErr = err
		close(proxy.lookupDone)
	}()
}

// setAddresses keeps the order of the addresses that remain. The others finish their calls, and then become idle.
func (p *Pool) setAddresses(proxy *proxy, ips []string) {
	var addresses []*address
	for _, a := range proxy.addresses {
		if slices.Contains(ips, a.ip) {
			addresses = append(addresses, a)
			continue
		}
		for _, lane := range a.lanes() {
			lane.fail(errMoved)
		}
	}
	for _, ip := range ips {
		if !slices.ContainsFunc(addresses, func(a *address) bool { return a.ip == ip }) {
			addresses = append(addresses, newAddress(p, proxy, ip))
		}
	}
	proxy.addresses = addresses
}

// shuffleWithinFamilies keeps the IP family that the resolver prefers first, because the other may be unreachable.
func shuffleWithinFamilies(ips []string) []string {
	var preferred, others []string
	for _, ip := range ips {
		if strings.Contains(ip, ":") == strings.Contains(ips[0], ":") {
			preferred = append(preferred, ip)
		} else {
			others = append(others, ip)
		}
	}
	shuffle(preferred)
	shuffle(others)
	return append(preferred, others...)
}

func shuffle[T any](items []T) {
	rand.Shuffle(len(items), func(i, j int) { items[i], items[j] = items[j], items[i] })
}
