// HTTP requests with retries and failover. Every request of the API is safe to repeat, on any proxy.

package lockstep

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// attemptTimeout exceeds the 10 s for which a long poll or a watch can be silent.
	attemptTimeout = 15 * time.Second
	backoffMin     = 20 * time.Millisecond
	// replyBytesMax has room for a session with 1,024 locks, or a lock with 128 values.
	replyBytesMax = 4 << 20
	// rotationGrace is how long credentials that have worked may be rejected before calls fail.
	rotationGrace = time.Minute
	// logInterval is the shortest time between a client's warnings about retries.
	logInterval = 10 * time.Second
)

var (
	errNoResponse = errors.New("the proxy did not respond in time")
	errNeedsTLS   = errors.New("the proxy requires TLS")
)

// fields is the JSON body of a request.
type fields map[string]any

type request struct {
	method string
	body   fields
	// name is the lock or namespace, for logs.
	name string
	// timeout limits the silence of one attempt. Zero means attemptTimeout.
	timeout time.Duration
}

type proxy struct {
	url string
	// heardAt is the time of the last response.
	heardAt atomic.Pointer[time.Time]
	// probing admits one probe at a time, and guards failedAt, the time at which the last one failed.
	probing  sync.Mutex
	failedAt time.Time
}

type transport struct {
	config  Config
	proxies []*proxy
	// current is an index into proxies.
	current atomic.Int32
	// Both pools use HTTP/1.1, so no request waits behind another, and a timeout discards the connection.
	// Sessions and probes use urgent, whose connection is already open when a burst of calls needs handshakes.
	calls, urgent *http.Transport
	// probeInterval is how long a proxy may be silent before a probe, and also the probe's timeout.
	probeInterval time.Duration

	mu               sync.Mutex
	hasAuthenticated bool
	// rejectedAt is the first rejection of the credentials since the last successful call, or zero.
	rejectedAt time.Time
	loggedAt   time.Time
	// retries counts the retries since loggedAt.
	retries int
}

func newTransport(config Config) (*transport, error) {
	if err := config.validate(); err != nil {
		return nil, err
	}
	tlsConfig, err := config.tlsConfig()
	if err != nil {
		return nil, err
	}
	newPool := func() *http.Transport {
		return &http.Transport{
			DialContext:         (&net.Dialer{Timeout: attemptTimeout}).DialContext,
			TLSClientConfig:     tlsConfig,
			TLSHandshakeTimeout: attemptTimeout,
			MaxIdleConnsPerHost: 64,
			IdleConnTimeout:     25 * time.Second,
		}
	}
	t := &transport{config: config, calls: newPool(), urgent: newPool()}
	t.probeInterval = min(max(config.TTL/10, 250*time.Millisecond), time.Second)
	for _, address := range config.Proxies {
		url, err := config.proxyURL(address)
		if err != nil {
			return nil, err
		}
		t.proxies = append(t.proxies, &proxy{url: url})
	}
	return t, nil
}

func (t *transport) close() {
	t.calls.CloseIdleConnections()
	t.urgent.CloseIdleConnections()
}

// call sends a request until it has a reply, and decodes that unless reply is nil. It returns the time just before
// the successful attempt, from which the reply's validity counts.
func (t *transport) call(ctx context.Context, r request, reply any) (sentAt time.Time, err error) {
	return t.stream(ctx, r, func(body io.Reader) error {
		content, err := io.ReadAll(io.LimitReader(body, replyBytesMax))
		if err != nil || reply == nil {
			return err
		}
		return json.Unmarshal(content, reply)
	})
}

// stream repeats a request until read accepts its response, a retry cannot help, or ctx ends.
func (t *transport) stream(ctx context.Context, r request, read func(io.Reader) error) (time.Time, error) {
	var failure error
	rejections := 0
	for attempt := uint(1); ctx.Err() == nil; attempt++ {
		index := t.current.Load()
		sentAt := time.Now()
		err := t.attempt(ctx, t.proxies[index], r, read)
		if err == nil {
			t.onAuthenticated()
			return sentAt, nil
		}
		if ctx.Err() != nil {
			break
		}
		failure = fmt.Errorf("%s: %w", t.proxies[index].url, err)

		delay := min(backoffMin<<min(attempt, 8), t.probeInterval/2)
		delay = delay/2 + rand.N(delay/2)
		var response *ServerError
		isResponse := errors.As(err, &response)
		switch {
		case isTLSRejection(err):
			// One misconfigured proxy must not fail a call that another can serve.
			if rejections++; rejections >= len(t.proxies) && !t.toleratesRejection() {
				return sentAt, fmt.Errorf("%w: %w; %s", ErrDenied, failure, t.config.tlsAdvice())
			}
		case errors.Is(err, ErrDenied) && (!isResponse || response.Reason == "UNAUTHENTICATED"):
			if !t.toleratesRejection() {
				return sentAt, err
			}
		case !isResponse:
			rejections = 0
		case errors.Is(err, ErrUnavailable):
			delay = max(delay, millis(response.RetryAfterMS))
		default:
			return sentAt, err
		}
		t.current.CompareAndSwap(index, (index+1)%int32(len(t.proxies)))
		t.logRetry(ctx, r, failure)
		sleep(ctx, delay)
	}
	return time.Time{}, interrupted(ctx, failure)
}

func (t *transport) onAuthenticated() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.hasAuthenticated = true
	t.rejectedAt = time.Time{}
}

// toleratesRejection records a rejection of the credentials, and reports whether a rotation could explain it.
func (t *transport) toleratesRejection() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.rejectedAt.IsZero() {
		t.rejectedAt = time.Now()
	}
	return t.hasAuthenticated && time.Since(t.rejectedAt) < rotationGrace
}

// logRetry counts a retry, and logs one per logInterval, however many calls an outage affects.
func (t *transport) logRetry(ctx context.Context, r request, failure error) {
	t.mu.Lock()
	t.retries++
	retries, isDue := t.retries, time.Since(t.loggedAt) >= logInterval
	if isDue {
		t.loggedAt = time.Now()
		t.retries = 0
	}
	t.mu.Unlock()
	if isDue {
		t.config.Logger.WarnContext(ctx, "lockstep: retrying",
			"method", r.method, "name", r.name, "retries", retries, "error", failure)
	}
}

func isTLSRejection(err error) bool {
	var untrusted *tls.CertificateVerificationError
	var plaintext tls.RecordHeaderError
	var alert *net.OpError
	return err == errNeedsTLS || errors.As(err, &untrusted) || errors.As(err, &plaintext) ||
		errors.As(err, &alert) && alert.Op == "remote error"
}

// attempt sends a request once, and abandons it if the proxy is silent for too long or fails a probe.
func (t *transport) attempt(ctx context.Context, p *proxy, r request, read func(io.Reader) error) error {
	ctx, abort := context.WithCancelCause(ctx)
	defer abort(nil)
	timeout := cmp.Or(r.timeout, attemptTimeout)
	silence := time.AfterFunc(timeout, func() { abort(errNoResponse) })
	defer silence.Stop()
	go func() {
		// A long poll is silent by design, so only a probe can tell whether its proxy is frozen.
		for sleep(ctx, t.probeInterval) {
			if !t.isResponsive(p) {
				abort(errNoResponse)
			}
		}
	}()

	response, err := t.post(ctx, p, r)
	if err != nil {
		return cmp.Or(context.Cause(ctx), err)
	}
	defer response.Body.Close()
	p.onResponse()
	// An acquire without a grant gets 423, with the usual body.
	if response.StatusCode != http.StatusOK && response.StatusCode != http.StatusLocked {
		problem := &ServerError{}
		content, err := io.ReadAll(io.LimitReader(response.Body, replyBytesMax))
		if err != nil {
			return err
		}
		_ = json.Unmarshal(content, problem) // A load balancer's error has only a status.
		problem.Status = response.StatusCode
		if problem.Status == http.StatusBadRequest && problem.Reason == "" && bytes.Contains(content, []byte("HTTPS")) {
			return errNeedsTLS
		}
		return problem
	}
	return read(progressReader{response.Body, func() { silence.Reset(timeout) }})
}

func (t *transport) post(ctx context.Context, p *proxy, r request) (*http.Response, error) {
	body, err := json.Marshal(r.body)
	if err != nil {
		return nil, err
	}
	post, err := http.NewRequestWithContext(ctx, http.MethodPost, p.url+"/v1/"+r.method, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	post.Header.Set("Content-Type", "application/json")
	token, err := t.config.token()
	if err != nil {
		return nil, fmt.Errorf("%w: %w", ErrDenied, err)
	}
	if token != "" {
		post.Header.Set("Authorization", "Bearer "+token)
	}
	// RoundTrip follows no redirects, which could leak the token.
	if r.method == "open-session" || r.method == "keep-alive" {
		return t.urgent.RoundTrip(post)
	}
	return t.calls.RoundTrip(post)
}

// isResponsive reports whether a proxy has responded recently, or responds to a probe. Concurrent calls share one.
func (t *transport) isResponsive(p *proxy) bool {
	calledAt := time.Now()
	p.probing.Lock()
	defer p.probing.Unlock()
	if heardAt := p.heardAt.Load(); heardAt != nil && calledAt.Sub(*heardAt) < t.probeInterval/2 {
		return true
	}
	if p.failedAt.After(calledAt) {
		return false
	}
	ctx, cancel := context.WithTimeout(context.Background(), t.probeInterval)
	defer cancel()
	probe, err := http.NewRequestWithContext(ctx, http.MethodHead, p.url+"/livez", nil)
	if err != nil {
		return false
	}
	response, err := t.urgent.RoundTrip(probe)
	if err != nil {
		p.failedAt = time.Now()
		return false
	}
	response.Body.Close()
	p.onResponse()
	return true
}

func (p *proxy) onResponse() {
	now := time.Now()
	p.heardAt.Store(&now)
}

// A progressReader calls onRead after each read.
type progressReader struct {
	reader io.Reader
	onRead func()
}

func (r progressReader) Read(buffer []byte) (int, error) {
	defer r.onRead()
	return r.reader.Read(buffer)
}

func millis(count int64) time.Duration {
	return time.Duration(count) * time.Millisecond
}

// toMillis rounds up, so that a short duration does not become 0, which disables most options.
func toMillis(duration time.Duration) int64 {
	return (duration + time.Millisecond - 1).Milliseconds()
}
