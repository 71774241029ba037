// Package testhook gives package locksteptest access to a client's internals.
package testhook

// Revoke makes a *lockstep.Client lose its holds of a lock at once. Package lockstep sets it.
var Revoke func(client any, name string)
