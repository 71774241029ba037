/**
 * Distributed locks, semaphores, leases and leader election, with fences. Start at {@link lockstep.LockstepClient}.
 *
 * <p>A process can pause, lose its lock, and resume without noticing. Send {@link lockstep.Hold#fence()} with every
 * write, so that the protected resource can reject a stale holder.
 *
 * <p>No method accepts or returns null, except {@link lockstep.Listener#onAcquire}. Retries and losses are logged to
 * the {@link java.lang.System.Logger} named {@code lockstep}.
 */
package lockstep;
