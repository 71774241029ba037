// The sequential specification of one lock. Section numbers refer to docs/reference/semantics.md.
// Change this file only to follow that page, never to follow the server.

package main

import "slices"

type hold struct {
	Client int
	Token  uint64
	Fence  uint64
}

// An operation is one call with its final reply. A write spans all of its repeats.
type operation struct {
	Kind   string
	Client int
	Start  int64
	End    int64

	// Arguments. For a grant, Token is part of the reply.
	Shared bool
	Token  uint64

	// Result is "granted", "busy", "moved", "released", "not held", "current", "stale" or "ok".
	// Any other result is an error that no state explains.
	Result      string
	Repeated    bool
	Fence       uint64
	Holders     []hold
	LatestToken uint64
	FenceFloor  uint64
}

type lock struct {
	Holds     []hold // In grant order.
	Shared    bool   // The mode of the latest grant, and so of all holds.
	LastToken uint64
	Floor     uint64 // The highest fence floor that a read has reported.
}

// step reports whether a lock in this state can give the operation's reply, and returns the next state.
func (l lock) step(op operation) (bool, lock) {
	switch op.Kind {
	case "try", "try-lease":
		return l.try(op)
	case "release", "release-lease":
		return l.release(op)
	case "renew-lease":
		// Section 13. The reply has the original grant.
		return op.Result == "granted" && slices.Contains(l.Holds, hold{op.Client, op.Token, op.Fence}), l
	case "get":
		isLegal, next := l.readFloor(op)
		return isLegal && op.Result == "ok" && slices.Equal(op.Holders, l.Holds), next
	case "check":
		return l.check(op)
	}
	return false, l
}

// Sections 1, 4 and 13. A try never queues, and a hold without options leaves no delay.
func (l lock) try(op operation) (bool, lock) {
	isGrantable := len(l.Holds) == 0 || (l.Shared && op.Shared)
	switch op.Result {
	case "busy":
		return !isGrantable, l
	case "moved":
		// Section 16. The session's cell no longer owns the lock.
		return true, l
	case "granted":
		fence := op.Token
		if len(l.Holds) > 0 {
			fence = l.Holds[0].Fence
		}
		isLegal := isGrantable && op.Token > max(l.LastToken, l.Floor) && op.Fence == fence
		l.Holds = append(slices.Clone(l.Holds), hold{op.Client, op.Token, op.Fence})
		l.Shared = op.Shared
		l.LastToken = op.Token
		return isLegal, l
	}
	return false, l
}

// Sections 13 and 15.
func (l lock) release(op operation) (bool, lock) {
	index := slices.IndexFunc(l.Holds, func(h hold) bool { return h.Client == op.Client && h.Token == op.Token })
	if index < 0 {
		// A proxy that had to repeat a release cannot tell whether it ended a hold, and reports that it did.
		return op.Result == "not held" || op.Result == "released", l
	}
	l.Holds = slices.Delete(slices.Clone(l.Holds), index, index+1)
	// A lease's ended key answers a repeat, but a proxied session retains no outcome of a release.
	mayBeForgotten := op.Kind == "release" && op.Repeated
	return op.Result == "released" || (op.Result == "not held" && mayBeForgotten), l
}

// Section 8.
func (l lock) check(op operation) (bool, lock) {
	result := "stale"
	var latest uint64
	for _, h := range l.Holds {
		latest = max(latest, h.Token)
		if h.Token == op.Token {
			result = "current"
		}
	}
	isLegal, next := l.readFloor(op)
	return isLegal && op.Result == result && op.LatestToken == latest, next
}

// Section 8. Without a hold, the floor separates all earlier tokens from all later ones.
func (l lock) readFloor(op operation) (bool, lock) {
	if len(l.Holds) > 0 {
		return op.FenceFloor == 0, l
	}
	l.Floor = max(l.Floor, op.FenceFloor)
	return op.FenceFloor >= l.LastToken, l
}

func (l lock) equal(other lock) bool {
	return slices.Equal(l.Holds, other.Holds) && l.Shared == other.Shared &&
		l.LastToken == other.LastToken && l.Floor == other.Floor
}
