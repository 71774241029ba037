// HTTP requests with retries and failover. Every request of the API is safe to repeat, on any proxy.

package lockstep

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"net/url"
	"slices"
	"sync"
	"syscall"
	"time"

	"lockstep/internal/pool"
)

const (
	backoffMin = 20 * time.Millisecond
	// rotationGrace is how long credentials that have worked may be rejected before calls fail.
	rotationGrace = time.Minute
	// logInterval is the shortest time between two warnings about a client's retries, or about a worker's failures.
	logInterval = 10 * time.Second
)

type transport struct {
	// open ends when the client can send no more requests.
	open context.Context
	// config lacks the token, because fmt can reach this field from a [Client].
	config      Config
	reporter    reporter
	token       func() string
	urls        []*url.URL
	pool        *pool.Pool
	replies     replyTimes
	leaderCheck *leaderCheck
	batchPause  batchPause
	// silenceMax is how long a proxy may be unresponsive before calls try another.
	silenceMax time.Duration

	mu               sync.Mutex
	hasAuthenticated bool
	// rejectedAt is the first rejection of the credentials since the last successful call, or zero.
	rejectedAt time.Time
	loggedAt   time.Time
	// retries counts the retries since loggedAt.
	retries int
}

// newTransport returns a transport that closes its connections when open ends.
func newTransport(open context.Context, config Config, reporter reporter) (*transport, error) {
	if err := config.validate(); err != nil {
		return nil, err
	}
	token, err := config.tokenSource()
	if err != nil {
		return nil, err
	}
	tlsConfig, err := config.tlsSource()
	if err != nil {
		return nil, err
	}
	t := &transport{open: open, config: config.redacted(), reporter: reporter, token: token}
	t.silenceMax = min(max(config.TTL/5, 500*time.Millisecond), 2*time.Second)
	for _, address := range config.Proxies {
		url, err := config.proxyURL(address)
		if err != nil {
			return nil, err
		}
		t.urls = append(t.urls, url)
	}
	t.leaderCheck = &leaderCheck{transport: t, open: open}
	settings := pool.Settings{TLS: tlsConfig, SilenceMax: t.silenceMax, KeepOrder: config.KeepProxyOrder, OnUnready: t.onUnready}
	t.pool = pool.New(open, t.urls, settings)
	return t, nil
}

// call sends a request until it has a reply, and decodes that unless reply is nil.
func (t *transport) call(ctx context.Context, r *request, reply any) error {
	err := t.stream(ctx, r, func(body io.Reader) error { return r.method.decode(body, reply) })
	if err == nil && !r.isBatched {
		t.replies.onReply(time.Since(r.sentAt.Monotonic))
	}
	return err
}

// stream repeats a request until read accepts its response, a retry cannot help, or ctx ends.
func (t *transport) stream(ctx context.Context, r *request, read func(io.Reader) error) error {
	var failure error
	rejectedBy := map[string]bool{}
	for attempt := 1; ctx.Err() == nil; attempt++ {
		route, err := t.attempt(ctx, r, read)
		if errors.Is(err, pool.ErrNotSent) {
			// Servers retire connections routinely, so this is no failure yet.
			route, err = t.attempt(ctx, r, read)
		}
		if err == nil {
			if !r.isBatched {
				t.onSuccess()
			}
			r.refusal = nil
			return nil
		}
		if ctx.Err() != nil {
			break
		}
		if r.isOptional && !isOutage(err) {
			return err
		}
		failure = fmt.Errorf("%s: %w%s", route.URL(), err, devHint(err))

		delay := backoff(attempt, t.silenceMax/4)
		response, isResponse := err.(*ServerError)
		switch {
		case isTLSRejection(err):
			// One misconfigured proxy must not fail a call that another can serve.
			rejectedBy[route.URL()] = true
			hasAlternative := slices.ContainsFunc(t.urls, func(u *url.URL) bool { return !rejectedBy[u.String()] })
			if !hasAlternative && attempt >= t.pool.Rotation() && !t.toleratesRejection() {
				return fmt.Errorf("%w: %w; %s", ErrDenied, failure, t.config.tlsAdvice())
			}
		case isResponse && response.Reason == "UNAUTHENTICATED":
			t.pool.RetireOutdated()
			if !t.toleratesRejection() {
				return err
			}
		case !isResponse:
		case isOverQuota(err) && r.waitUntil.remaining() == 0:
			return err
		case errors.Is(err, ErrUnavailable):
			delay = max(delay, millis(response.RetryAfterMS))
		default:
			return err
		}
		if isOverQuota(err) {
			// This proxy works, so the client's other calls should stay with it.
			r.refusal = err
		} else {
			t.pool.Leave(route)
		}
		// A proxy need not listen on all addresses of its name, such as ::1 for localhost.
		if dial, isNetwork := err.(*net.OpError); isNetwork && dial.Op == "dial" && attempt < route.Candidates {
			continue
		}
		if errors.Is(err, pool.ErrSilent) {
			t.onTimeout(ctx, r, route, failure)
		} else {
			t.onRetry(ctx, r, failure)
		}
		sleep(ctx, delay)
	}
	return interrupted(ctx, failure)
}

// isOutage reports whether an attempt failed to reach a working cluster. Any other failure may be specific to its method.
func isOutage(err error) bool {
	response, isResponse := err.(*ServerError)
	if !isResponse {
		return err != errNotProxy
	}
	if response.Reason == "" {
		return response.Status >= http.StatusBadGateway
	}
	return errors.Is(err, ErrUnavailable) && !isOverQuota(err)
}

// devHint returns advice to append to err if nothing listens on the default address, and otherwise "".
func devHint(err error) string {
	var dial *net.OpError
	if errors.Is(err, syscall.ECONNREFUSED) && errors.As(err, &dial) && fmt.Sprint(dial.Addr) == defaultProxy {
		return "; for local development, start a cluster with `lockstep dev`"
	}
	return ""
}

// backoff returns a random delay that doubles with each attempt, up to a limit.
func backoff(attempt int, limit time.Duration) time.Duration {
	delay := min(backoffMin<<min(attempt, 8), limit)
	return delay/2 + rand.N(delay/2)
}

// onSuccess is called once for a batch, and not by each of its callers, because a keep-alive needs the same mutexes.
func (t *transport) onSuccess() {
	t.leaderCheck.flush()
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

// onUnready checks the proxy of a new client, whose first call may be a long poll that is not overdue for 10 s.
func (t *transport) onUnready(route pool.Route) {
	t.mu.Lock()
	isNew := !t.hasAuthenticated
	t.mu.Unlock()
	if isNew {
		t.leaderCheck.start(route, nil)
	}
}

// onRetry reports and logs a retry.
func (t *transport) onRetry(ctx context.Context, r *request, failure error) {
	t.reportRetry(r, failure)
	t.logRetry(ctx, r, failure)
}

// onTimeout is like onRetry, but blames the proxy in the log only after a check for a missing leader.
func (t *transport) onTimeout(ctx context.Context, r *request, route pool.Route, failure error) {
	t.reportRetry(r, failure)
	t.leaderCheck.start(route, func() { t.logRetry(ctx, r, failure) })
}

func (t *transport) reportRetry(r *request, failure error) {
	if r.onRetry != nil {
		r.onRetry(failure)
	}
	t.reporter.onRetry(r.method.name, failure)
	t.mu.Lock()
	defer t.mu.Unlock()
	t.retries++
}

// logRetry logs one retry per logInterval, however many calls an outage affects.
func (t *transport) logRetry(ctx context.Context, r *request, failure error) {
	t.mu.Lock()
	retries := t.retries
	isDue := time.Since(t.loggedAt) >= logInterval
	if isDue {
		t.loggedAt = time.Now()
		t.retries = 0
	}
	t.mu.Unlock()
	if isDue {
		t.config.Logger.WarnContext(ctx, "lockstep: retrying",
			"method", r.method.name, "name", r.name, "retries", retries, "error", failure)
	}
}

func isTLSRejection(err error) bool {
	var untrusted *tls.CertificateVerificationError
	var plaintext tls.RecordHeaderError
	return err == errNeedsTLS || errors.As(err, &untrusted) || errors.As(err, &plaintext) || isCertificateAlert(err)
}

// certificateAlerts are the alerts of RFC 8446 that reject a client certificate. Any other may be temporary.
var certificateAlerts = []tls.AlertError{
	42,  // bad_certificate
	43,  // unsupported_certificate
	44,  // certificate_revoked
	45,  // certificate_expired
	46,  // certificate_unknown
	48,  // unknown_ca
	49,  // access_denied
	51,  // decrypt_error, for a wrong signature
	116, // certificate_required
}

func isCertificateAlert(err error) bool {
	var received *net.OpError
	if !errors.As(err, &received) || received.Op != "remote error" {
		return false
	}
	// crypto/tls does not export the type of a received alert.
	return slices.ContainsFunc(certificateAlerts, func(alert tls.AlertError) bool { return alert.Error() == received.Err.Error() })
}

func millis(count int64) time.Duration {
	return time.Duration(count) * time.Millisecond
}

// toMillis rounds up, so that a short duration does not become 0, which disables most options.
func toMillis(duration time.Duration) int64 {
	return (duration + time.Millisecond - 1).Milliseconds()
}
