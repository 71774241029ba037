// The arguments of an acquire: its name and options.

package lockstep

import (
	"cmp"
	"fmt"
	"strings"
	"time"
	"unicode/utf8"
)

const day = 24 * time.Hour

// An Option changes how a lock or lease is acquired. By default it is exclusive, and the wait lasts until the
// context ends, even through outages. If two options conflict, the later one applies.
type Option func(*settings)

type settings struct {
	mode    string
	permits int
	// wait is nil for an unbounded wait.
	wait                        *time.Duration
	value                       string
	lockDelay, maxHold, minHold time.Duration

	// waitUntil ends the wait in the queue. It is zero if wait is nil.
	waitUntil waitUntil
}

// Shared acquires a reader lock. Up to 1,024 shared holders can coexist, and they have the same fence.
func Shared() Option {
	return func(s *settings) { s.mode = "MODE_SHARED" }
}

// Semaphore acquires one of 1 to 65,535 permits. The resource must keep one fence per [Lock.Slot].
func Semaphore(permits int) Option {
	return func(s *settings) {
		s.mode = "MODE_SEMAPHORE"
		s.permits = permits
	}
}

// Try fails with [ErrBusy] instead of waiting. During an outage it fails with [ErrUnavailable] after
// [Config.CallTimeout], or when the context ends.
func Try() Option { return Wait(0) }

// Wait fails with [ErrBusy] if the lock stays taken for the duration. Unlike a context's deadline, it does not limit the
// work. A duration of zero or less is the same as [Try].
//
// During an outage it fails with [ErrUnavailable] about 250 ms late, or up to 2 s late while the cluster answers the
// client's other calls. A client that has never had a reply allows at least 1 s in total, to connect.
func Wait(duration time.Duration) Option {
	return func(s *settings) { s.wait = &duration }
}

// Value publishes up to 1,024 bytes with the lock, such as the holder's address.
func Value(value string) Option {
	return func(s *settings) { s.value = value }
}

// LockDelay keeps the lock unavailable for up to 60 s after a loss, so that writes in transit can drain.
func LockDelay(duration time.Duration) Option {
	return func(s *settings) { s.lockDelay = duration }
}

// MaxHold ends the lock at a fixed time after its grant, from 1 s to 30 days. That counts as a loss.
func MaxHold(duration time.Duration) Option {
	return func(s *settings) { s.maxHold = duration }
}

// MinHold keeps the lock unavailable for up to 24 h after its grant, even if it is released. With [Try], it runs a
// scheduled job on only one of many hosts.
func MinHold(duration time.Duration) Option {
	return func(s *settings) { s.minHold = duration }
}

// newSettings applies the options, and starts the wait.
func newSettings(options []Option) settings {
	s := settings{mode: "MODE_EXCLUSIVE"}
	for _, option := range options {
		option(&s)
	}
	if s.wait != nil {
		s.waitUntil = waitUntil(time.Now().Add(max(*s.wait, 0)))
	}
	return s
}

func (s settings) validate() error {
	var permitsErr, maxHoldErr error
	if s.mode == "MODE_SEMAPHORE" {
		permitsErr = checkRange("the number of permits", s.permits, 1, 65535)
	}
	if s.maxHold != 0 {
		maxHoldErr = checkRange("MaxHold", s.maxHold, time.Second, 30*day)
	}
	return invalid(cmp.Or(
		permitsErr,
		maxHoldErr,
		checkValue(s.value),
		checkRange("LockDelay", s.lockDelay, 0, time.Minute),
		checkRange("MinHold", s.minHold, 0, day),
	))
}

func checkValue(value string) error {
	return checkRange("the value's length", len(value), 0, 1024)
}

// request returns an acquire with the fields that locks and leases have in common.
func (s settings) request(name string) *request {
	r := &request{
		method:     methodAcquire,
		name:       name,
		mode:       s.mode,
		isLongPoll: s.waitUntil.remaining() > 0,
		lockDelay:  s.lockDelay,
		waitUntil:  s.waitUntil,
	}
	if s.mode == "MODE_SEMAPHORE" {
		r.set("permits", s.permits)
	}
	if s.value != "" {
		r.set("value", []byte(s.value))
	}
	if s.lockDelay != 0 || s.maxHold != 0 || s.minHold != 0 {
		r.set("options", fields{
			"lock_delay_ms": toMillis(s.lockDelay),
			"max_hold_ms":   toMillis(s.maxHold),
			"min_hold_ms":   toMillis(s.minHold),
		})
	}
	return r
}

// waitUntil is the end of a wait, or zero for none. It is encoded as the time left, so a retry never prolongs it.
type waitUntil time.Time

// remaining returns at most a day, which is the longest wait of one acquire.
func (w waitUntil) remaining() time.Duration {
	if time.Time(w).IsZero() {
		return day
	}
	return min(max(time.Until(time.Time(w)), 0), day)
}

// namespaceOf checks the form of a lock name, and returns its namespace. The cluster checks the details.
func namespaceOf(name string) (string, error) {
	rest, hasPrefix := strings.CutPrefix(name, "/ls/")
	namespace, path, _ := strings.Cut(rest, "/")
	if !hasPrefix || namespace == "" || path == "" || !utf8.ValidString(name) {
		return "", fmt.Errorf("%w: a lock name is UTF-8 of the form /ls/NAMESPACE/PATH, got %q", ErrInvalid, name)
	}
	return namespace, nil
}

// checkText refuses text that the JSON encoder would alter. It does not repeat the text, which may be a secret.
func checkText(what, text string) error {
	if !utf8.ValidString(text) {
		return fmt.Errorf("%w: %s must be UTF-8", ErrInvalid, what)
	}
	return nil
}

func checkPrefix(path string) error {
	if _, err := namespaceOf(path + "/x"); err != nil {
		return fmt.Errorf("%w: a prefix is UTF-8 of the form /ls/NAMESPACE or /ls/NAMESPACE/PATH, got %q", ErrInvalid, path)
	}
	return nil
}

// EscapeSegment turns any text into one segment of a lock name, so that untrusted input cannot name another lock.
// The clients for other languages give the same result.
func EscapeSegment(text string) string {
	var escaped strings.Builder
	for _, b := range []byte(text) {
		if 'a' <= b && b <= 'z' || 'A' <= b && b <= 'Z' || '0' <= b && b <= '9' || strings.IndexByte("-._~", b) >= 0 {
			escaped.WriteByte(b)
		} else {
			fmt.Fprintf(&escaped, "%%%02X", b)
		}
	}
	return cmp.Or(escaped.String(), "%")
}
