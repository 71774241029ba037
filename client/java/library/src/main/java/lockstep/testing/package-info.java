/** Runs a real Lockstep server in an application's tests, with any test framework. */
package lockstep.testing;
