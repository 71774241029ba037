// The API's methods, and one attempt at a request.

package lockstep

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"strings"
	"time"

	"lockstep/internal/clock"
	"lockstep/internal/pool"
)

const (
	// pollTimeout exceeds the 10 s for which a long poll or a watch can be silent.
	pollTimeout = 15 * time.Second
	// replyBytesMax has room for a session with 1,024 locks, or a lock with 128 values.
	replyBytesMax = 4 << 20
)

var (
	errNeedsTLS = errors.New("the proxy requires TLS")
	errNotProxy = errors.New("the response is not from a Lockstep proxy; check the address and any load balancer")
)

type method struct {
	name     string
	priority pool.Priority
	// marker is a part of every reply. A response without it comes from a load balancer, whatever its status.
	marker string
}

var (
	// Opening a session is urgent, so that its keep-alives find an open connection.
	methodOpenSession   = method{"open-session", pool.Urgent, `"valid_ms"`}
	methodKeepAlive     = method{"keep-alive", pool.Critical, `"valid_ms"`}
	methodGetSession    = method{"get-session", pool.Urgent, `"claims"`}
	methodCloseSession  = method{"close-session", pool.Urgent, `"released"`}
	methodExpireSession = method{"expire-session", pool.Urgent, `{}`}
	methodAcquire       = method{"acquire", pool.Borrowing, `"outcome"`}
	methodRelease       = method{"release", pool.Urgent, `"released"`}
	methodAcquireBatch  = method{"acquire-batch", pool.Ordinary, `"results"`}
	methodReleaseBatch  = method{"release-batch", pool.Urgent, `"results"`}
	methodCancel        = method{"cancel", pool.Urgent, `{}`}
	methodSetValue      = method{"set-value", pool.Borrowing, `"found"`}
	methodAcquireLease  = method{"acquire-lease", pool.Borrowing, `"outcome"`}
	methodRenewLease    = method{"renew-lease", pool.Critical, `"valid_ms"`}
	methodReleaseLease  = method{"release-lease", pool.Urgent, `"released"`}
	methodGetLock       = method{"get-lock", pool.Ordinary, `"holders"`}
	methodCheckToken    = method{"check-token", pool.Ordinary, `"current"`}
	methodWatch         = method{name: "watch", priority: pool.Ordinary}
)

// A request is one call, with the history of its attempts.
type request struct {
	method method
	body   fields
	// session is the handle of the call's session, if it has one.
	session string
	// mode is empty unless this is an acquire, and token is that of a release.
	mode  string
	token uint64
	// encoded replaces body in a batch.
	encoded []byte
	// id is the request id of a session's acquire, or of its release or cancel. It is otherwise 0.
	id uint64
	// place is nil unless this is a session's acquire.
	place *place
	// batcher, if set, makes the first attempt. A batch delivers its result in reply, so the call must decode into that too.
	batcher *batcher
	reply   claimReply
	// name is the lock or namespace, for logs.
	name string
	// isLongPoll means that the proxy may delay its response on purpose.
	isLongPoll bool
	// lockDelay is that of an acquire.
	lockDelay time.Duration
	// isOptional means that the call is retried only through an outage. A proxy or load balancer may not know its method.
	isOptional bool
	// onRetry, if set, is called for each failed attempt that will be repeated.
	onRetry func(error)
	// onRefused, if set, is called for each refusal for a quota.
	onRefused func()
	// waitUntil ends an acquire's wait, and any call's retries of a refusal for a quota. By default, those never end.
	waitUntil waitUntil

	// sentAt is the time just before the last attempt, from which its reply's validity counts.
	sentAt clock.Instant
	// isBatched means that the last reply came in a batch.
	isBatched bool
	// mayHaveExecuted means that the outcome of a failed attempt is unknown.
	mayHaveExecuted bool
	timeouts        int
	// refusal is the latest refusal for a quota, unless the request was accepted since.
	refusal error
	// graceLeft is the rest of the grace period that made an acquire fail with ErrBusy, or 0.
	graceLeft time.Duration
	// cancelled is nil unless a failed acquire is being cancelled, and is closed when that has ended.
	cancelled <-chan struct{}
}

func (r *request) isSent() bool { return !r.sentAt.Monotonic.IsZero() }

// needsCancel reports whether an acquire that failed with err may hold or await the lock.
func (r *request) needsCancel(err error) bool {
	isRefusedTry := isOverQuota(err) && !r.isLongPoll && !r.mayHaveExecuted
	return r.isSent() && err != ErrBusy && !isRefusedTry
}

// timeout limits the silence of the next attempt. It starts short, to leave a dead connection, and then grows, so that
// a slow cluster can still answer.
func (t *transport) timeout(r *request) time.Duration {
	if r.isLongPoll {
		return pollTimeout
	}
	limit := pollTimeout
	if r.method == methodKeepAlive {
		// This leaves time for another proxy, even behind a load balancer, where probes prove nothing.
		limit = max(t.config.TTL/4, 400*time.Millisecond)
	}
	return min(t.silenceMax<<min(r.timeouts, 8), limit)
}

// onFailure records an attempt that was sent, and has failed.
func (r *request) onFailure(err error) {
	if err == pool.ErrSilent {
		r.timeouts++
	}
	if isOverQuota(err) && r.onRefused != nil {
		r.onRefused()
	}
	if reason := reasonOf(err); reason == "OUTCOME_UNKNOWN" || reason == "" && !errors.Is(err, pool.ErrNotSent) {
		r.mayHaveExecuted = true
	}
}

// attempt sends a request once, and passes a successful response to read.
func (t *transport) attempt(ctx context.Context, r *request, read func(io.Reader) error) (pool.Route, error) {
	r.isBatched = false
	if first := r.batcher; first != nil {
		r.batcher = nil
		return first.attempt(ctx, r, read)
	}
	connection, route, err := t.pool.Take(ctx, r.method.priority)
	if err != nil {
		return route, err
	}
	defer connection.Done()
	return route, t.exchange(ctx, connection, route, r, read)
}

// exchange makes an attempt on a connection that the caller has taken.
func (t *transport) exchange(ctx context.Context, connection *pool.Connection, route pool.Route, r *request, read func(io.Reader) error) error {
	ctx, abort := context.WithCancelCause(ctx)
	defer abort(nil)
	post, err := t.newPost(ctx, route.URL(), r)
	if err != nil {
		return err
	}
	if r.place != nil {
		r.place.onSentAlone()
	}

	timeout := t.timeout(r)
	onSilence := func() { abort(pool.ErrSilent) }
	defer connection.AfterSilence(onSilence)()
	silence := time.AfterFunc(timeout, onSilence)
	defer silence.Stop()
	r.sentAt = clock.Now()
	response, err := connection.RoundTrip(post)
	if err == nil {
		defer response.Body.Close()
		err = readResponse(response.StatusCode, timedReader{response.Body, silence, timeout}, read)
	}
	isTimedOut := context.Cause(ctx) == pool.ErrSilent
	if isTimedOut {
		connection.OnTimeout(r.sentAt.Monotonic)
	}
	if err == nil {
		return nil
	}
	if isTimedOut {
		err = pool.ErrSilent
	}
	if reasonOf(err) == "WRONG_CLUSTER" {
		connection.OnMisdirected()
	}
	r.onFailure(err)
	return err
}

func (t *transport) newPost(ctx context.Context, base string, r *request) (*http.Request, error) {
	body := r.encoded
	if body == nil {
		body = r.appendTo(make([]byte, 0, 256))
	}
	post, err := http.NewRequestWithContext(ctx, http.MethodPost, base+"/v1/"+r.method.name, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	// net/http repeats a refused HTTP/2 stream by itself. HAProxy also refuses a stream that it has forwarded, if the proxy
	// then closes its connection without a response.
	rewind := post.GetBody
	post.GetBody = func() (io.ReadCloser, error) {
		r.mayHaveExecuted = true
		return rewind()
	}
	post.Header.Set("Content-Type", "application/json")
	if t.config.ClusterID != "" {
		post.Header.Set("Lockstep-Cluster-Id", strings.ToLower(t.config.ClusterID))
	}
	if token := t.token(); token != "" {
		post.Header.Set("Authorization", "Bearer "+token)
	}
	return post, nil
}

func readResponse(status int, body io.Reader, read func(io.Reader) error) error {
	// An acquire without a grant gets 423, with the usual body.
	if status == http.StatusOK || status == http.StatusLocked {
		return read(body)
	}
	content, err := io.ReadAll(io.LimitReader(body, replyBytesMax))
	if err != nil {
		return err
	}
	// A load balancer's error may be JSON too, but a proxy's repeats the status and has an upper-case reason.
	problem := &ServerError{}
	if json.Unmarshal(content, problem) == nil && problem.Status == status && problem.Reason == strings.ToUpper(problem.Reason) {
		if problem.Reason == "TLS_REQUIRED" {
			return errNeedsTLS
		}
		return problem
	}
	return &ServerError{Status: status}
}

// decode reads a reply of this method. reply may be nil.
func (m method) decode(body io.Reader, reply any) error {
	content, err := io.ReadAll(io.LimitReader(body, replyBytesMax))
	if err != nil {
		return err
	}
	if !bytes.Contains(content, []byte(m.marker)) || json.Unmarshal(content, cmp.Or[any](reply, &struct{}{})) != nil {
		return errNotProxy
	}
	return nil
}

// A timedReader runs a timer only during each read, so that a slow consumer of a watch does not count as silence.
type timedReader struct {
	reader  io.Reader
	timer   *time.Timer
	timeout time.Duration
}

func (r timedReader) Read(buffer []byte) (int, error) {
	r.timer.Reset(r.timeout)
	defer r.timer.Stop()
	return r.reader.Read(buffer)
}
