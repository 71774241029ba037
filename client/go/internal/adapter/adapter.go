// Package adapter lets the framework adapters adjust package lockstep without a public option.
package adapter

import "context"

type declineKey struct{}

// DeclineRequests marks the context of an election whose work ignores release requests on purpose, and logs them itself.
func DeclineRequests(ctx context.Context) context.Context {
	return context.WithValue(ctx, declineKey{}, true)
}

// DeclinesRequests reports whether ctx derives from a result of DeclineRequests.
func DeclinesRequests(ctx context.Context) bool {
	return ctx.Value(declineKey{}) != nil
}
