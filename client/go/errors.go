// The errors that callers can test for.

package lockstep

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"time"
)

// Test for these errors with [errors.Is]. A call that its context interrupts also matches the context's error.
var (
	// ErrBusy means that the lock stayed taken during [Try] or [Wait]. A [BusyError] names the holders.
	ErrBusy = errors.New("the lock is busy")
	// ErrLost means that the lock or lease expired or was revoked. Stop the work: there may be another holder.
	ErrLost = errors.New("the lock was lost")
	// ErrReleased means that the lock was used after its release.
	ErrReleased = errors.New("the lock was released")
	// ErrReleaseRequested is the cause with which [Client.Lead] stops a leader that was asked to release its lock,
	// and [Client.Partitions] stops the work of a partition that must move.
	ErrReleaseRequested = errors.New("the holder was asked to release the lock")
	// ErrUnavailable means that the cluster could not serve the call in time, has no room for it, or has yet to
	// confirm a lock after a suspend. It is safe to retry.
	ErrUnavailable = errors.New("the cluster is unavailable")
	// ErrInvalid means that a name, option or setting is wrong.
	ErrInvalid = errors.New("invalid argument")
	// ErrDenied means that a certificate or token was rejected, or lacks a permission. Once a call has
	// succeeded, the client retries rejected credentials for up to a minute, because they may be rotating.
	ErrDenied = errors.New("access denied")
	// ErrLimit means that the call exceeds a limit of the cluster or its policy, which the message names.
	ErrLimit = errors.New("limit exceeded")
	// ErrClosed means that the client is closed.
	ErrClosed = errors.New("the client is closed")
)

// A BusyError describes a lock that could not be acquired in time. It matches [ErrBusy].
type BusyError struct {
	// Holders has up to 128 holders, as read just afterwards. It is empty if there were none or the read failed.
	Holders []Holder
	// GraceLeft is like [LockInfo.GraceLeft]. It comes from the acquire's reply, so it is set even if that read failed.
	GraceLeft time.Duration
}

// Error names the first few holders.
func (e *BusyError) Error() string {
	const namedMax = 3
	if e.GraceLeft > 0 {
		return fmt.Sprintf("%v: in a post-restore grace period (%v left)", ErrBusy, e.GraceLeft.Round(time.Second))
	}
	if len(e.Holders) == 0 {
		return ErrBusy.Error()
	}
	var names []string
	for _, holder := range e.Holders[:min(len(e.Holders), namedMax)] {
		names = append(names, fmt.Sprintf("%q (fence %d)", holder.ClientID, holder.Fence))
	}
	if len(e.Holders) > namedMax {
		names = append(names, "and others")
	}
	return fmt.Sprintf("%v: held by %s", ErrBusy, strings.Join(names, ", "))
}

// Unwrap returns [ErrBusy].
func (e *BusyError) Unwrap() error { return ErrBusy }

// A ServerError is an error response from a proxy, or from a load balancer in front of it. The client retries
// every response of a load balancer.
type ServerError struct {
	// Status is the HTTP status code.
	Status int `json:"status"`
	// Reason is a stable name such as "QUOTA_EXCEEDED", or empty if the response did not come from a proxy.
	Reason string `json:"reason"`
	// Detail is a description for people.
	Detail string `json:"detail"`
	// RetryAfterMS is the delay that the proxy asks for before a retry, in milliseconds.
	RetryAfterMS int64 `json:"retry_after_ms"`
}

// Error returns the description and the reason.
func (e *ServerError) Error() string {
	if e.Reason == "" {
		return fmt.Sprintf("HTTP status %d %s", e.Status, http.StatusText(e.Status))
	}
	return fmt.Sprintf("%s (%s)", e.Detail, e.Reason)
}

// Unwrap returns the matching error of this package, such as [ErrDenied], or nil.
func (e *ServerError) Unwrap() error {
	switch e.Reason {
	case "", "WRONG_CLUSTER":
		return ErrUnavailable
	case "INVALID":
		return ErrInvalid
	case "UNAUTHENTICATED", "DENIED":
		return ErrDenied
	case "LIMIT":
		return ErrLimit
	case "SESSION_EXPIRED", "SESSION_UNKNOWN", "SESSION_MOVED", "LOST", "STALE_TOKEN", "STALE_REQUEST":
		return ErrLost
	}
	if e.Status >= 500 || e.Status == http.StatusRequestTimeout || e.Status == http.StatusTooManyRequests {
		return ErrUnavailable
	}
	return nil
}

// reasonOf returns the reason if err itself is a proxy's response. A wrapped one may concern another lock, whose loss
// has ended the caller's context.
func reasonOf(err error) string {
	if response, isResponse := err.(*ServerError); isResponse {
		return response.Reason
	}
	return ""
}

// isOverQuota reports whether a proxy has responded that a quota or a full cell leaves no room for the request.
func isOverQuota(err error) bool { return reasonOf(err) == "QUOTA_EXCEEDED" }

// isEnded reports whether a proxy has responded that the request's hold or session has ended.
func isEnded(err error) bool {
	return reasonOf(err) != "" && errors.Is(err, ErrLost)
}

// endsSession reports whether a proxy has responded that the request's session is no longer usable.
func endsSession(err error) bool {
	return isEnded(err) && strings.HasPrefix(reasonOf(err), "SESSION_")
}

// interrupted returns the error for a call whose context has ended. failure is its last failed attempt, or nil.
func interrupted(ctx context.Context, failure error) error {
	err := context.Cause(ctx)
	// With these two causes, the client has ended its own copy of the caller's context.
	if err != ErrClosed && err != ErrUnavailable && !errors.Is(err, ctx.Err()) {
		err = fmt.Errorf("%w: %w", ctx.Err(), err)
	}
	switch {
	case failure == nil:
		return err
	case errors.Is(err, ErrUnavailable):
		return fmt.Errorf("%w: %w", err, failure)
	default:
		return fmt.Errorf("%w: %w: %w", err, ErrUnavailable, failure)
	}
}

// annotate adds the operation and the lock to an error, unless it is nil.
func annotate(operation, name string, err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("lockstep: %s %q: %w", operation, name, err)
}

// invalid marks an error as [ErrInvalid], unless it is nil.
func invalid(err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("%w: %w", ErrInvalid, err)
}
