/** Runs ShedLock's jobs under Lockstep's leases. Start with {@link lockstep.shedlock.LockstepLockProvider}. */
package lockstep.shedlock;
