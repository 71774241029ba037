/** Lockstep's locks for Spring Integration. Start with {@link lockstep.integration.LockstepLockRegistry}. */
package lockstep.integration;
