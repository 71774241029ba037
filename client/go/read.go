// Reads of a lock's state, which need no session.

package lockstep

import (
	"context"
	"fmt"
	"time"
)

// A Holder describes a holder of a lock, such as an elected leader.
type Holder struct {
	// ClientID is the holder's [Config.ClientID].
	ClientID string
	// Session is the public id of the holder's session or lease.
	Session string
	// RequestID identifies the hold within its session. It is 0 for a lease.
	RequestID uint64
	// Token identifies the grant, for [Client.Check].
	Token uint64
	// Fence is the holder's fence. In an election, it identifies the term.
	Fence uint64
	// Slot is the number of a semaphore's permit, or 0 for other locks.
	Slot int
	// Value is what the holder has published, such as its address.
	Value string
}

// LockInfo is the state of a lock.
type LockInfo struct {
	// Holders has the first 128 holders, in grant order.
	Holders []Holder
	// HolderCount and WaiterCount are exact.
	HolderCount, WaiterCount int
	// GraceLeft is the time until a restored cluster grants locks in this namespace again. Otherwise it is 0.
	GraceLeft time.Duration
}

// TokenInfo is the state of a token.
type TokenInfo struct {
	// IsCurrent reports whether the token belongs to a current hold.
	IsCurrent bool `json:"current"`
	// LatestToken is the highest token of a current hold, or 0.
	LatestToken uint64 `json:"latest_token,string"`
	// FenceFloor is 0 if the lock is held. Otherwise all past tokens are at most this, and all future ones are greater.
	FenceFloor uint64 `json:"fence_floor,string"`
}

// Get reads the state of a lock, which may be free. The read is linearizable.
//
// It fails with [ErrUnavailable] after [Config.CallTimeout], or with [ErrInvalid], [ErrDenied], [ErrClosed] or the
// context's error.
func (c *Client) Get(ctx context.Context, name string) (LockInfo, error) {
	var reply struct {
		Holders     []hold `json:"holders"`
		HolderCount int    `json:"holders_total"`
		WaiterCount int    `json:"waiters_total"`
		GraceLeftMs int64  `json:"grace_left_ms"`
	}
	if err := c.call(ctx, &request{method: methodGetLock, name: name, body: fields{"name": name}}, &reply); err != nil {
		return LockInfo{}, annotate("get", name, err)
	}
	info := LockInfo{HolderCount: reply.HolderCount, WaiterCount: reply.WaiterCount}
	info.GraceLeft = time.Duration(reply.GraceLeftMs) * time.Millisecond
	for _, hold := range reply.Holders {
		info.Holders = append(info.Holders, hold.holder())
	}
	return info, nil
}

// Check reports whether a [Lock.Token] belongs to a current hold. A shared lock or semaphore also needs the holder's
// [Lock.Session]; otherwise session may be empty. A stale token is no error. It fails like [Client.Get].
//
// The hold can end right after the check, so only a fence protects a write.
func (c *Client) Check(ctx context.Context, name string, token uint64, session string) (TokenInfo, error) {
	if err := checkText("a session id", session); err != nil {
		return TokenInfo{}, annotate("check", name, err)
	}
	var info TokenInfo
	body := fields{"name": name, "token": token, "session_id": session}
	if err := c.call(ctx, &request{method: methodCheckToken, name: name, body: body}, &info); err != nil {
		return TokenInfo{}, annotate("check", name, err)
	}
	return info, nil
}

type holdID struct {
	Session   string `json:"session_id"`
	RequestID uint64 `json:"request_id,string"`
}

func (id holdID) text() string { return fmt.Sprintf("%s/%d", id.Session, id.RequestID) }

// A hold is a holder as the API reports it.
type hold struct {
	holdID
	ClientID string `json:"client_id"`
	Token    uint64 `json:"token,string"`
	Fence    uint64 `json:"fence,string"`
	Slot     int    `json:"slot"`
	Value    []byte `json:"value"`
}

func (h hold) holder() Holder {
	return Holder{
		ClientID:  h.ClientID,
		Session:   h.Session,
		RequestID: h.RequestID,
		Token:     h.Token,
		Fence:     h.Fence,
		Slot:      h.Slot,
		Value:     string(h.Value),
	}
}
