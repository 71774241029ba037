/** Runs a real or a fake Lockstep server in an application's tests, with any test framework. */
package lockstep.testing;
