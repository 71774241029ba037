package lockstep;

import java.lang.ref.Reference;
import java.time.Duration;
import java.util.concurrent.CompletionStage;

/**
 * A granted lock. It belongs to this object, never to a thread: any thread may use or close it, and a second acquire
 * waits for the first even on the same thread.
 *
 * <p>The lock is lost if it is not renewed in time, if an operator revokes it by force, if it reaches its
 * max-hold, or if its client is closed (except for a {@link Lease}). A loss is final. In the last case, the cluster
 * {@linkplain LockstepClient#close keeps the lock} until the work has ended. If an outage has caused the loss, the client
 * tries to keep the lock in the same way, but for at most 60 s, and only until the hold's thread acquires it again.
 * It does not do so for a lease, an election or a partition.
 *
 * <p>A hold that is garbage collected without {@link #close()} stays held and renewed, because its work may still be
 * running. The client logs a warning, and releases it once the client is closed. This does not apply to a lease, which
 * expires.
 */
public sealed class Hold implements AutoCloseable permits Lease {
    final HoldState state;

    Hold(HoldState state) {
        this.state = state;
        state.client.ownHolds.add(state);
    }

    /**
     * Returns the lock's name.
     *
     * @return a name such as {@code /ls/shop/import}
     */
    public final String name() {
        return state.name();
    }

    /**
     * Returns the number to send with a write. Call this for each write: it checks the clocks, so a process
     * that was paused or suspended past its deadline gets no fence.
     *
     * @return a positive number that increases with each new holder, and which is too large for a {@code double}.
     *     Concurrent shared holders have the same one
     * @throws LockLostException if the lock was lost or released
     * @throws UnavailableException if only the wall clock has passed the deadline, as after a suspend. The client asks
     *     the cluster at once, and the fence returns if the lock is still held
     */
    public final long fence() {
        return state.fence();
    }

    /**
     * Returns the number for {@link LockstepClient#check}. It fails like {@link #fence()}.
     *
     * @return the grant's token, which equals the fence unless the lock is shared
     */
    public final long token() {
        return state.token();
    }

    /**
     * Returns the public id of the hold's session, which is needed to check a shared lock's or semaphore's token.
     *
     * @return the id, which is no secret. Empty for a lease
     */
    public final String session() {
        return state.session();
    }

    /**
     * Replaces the value that readers and watchers see. Of concurrent calls, the one that started last wins.
     *
     * @param value up to 1,024 bytes of UTF-8
     * @throws LockLostException if the lock was lost or released
     * @throws UnavailableException after the call timeout. The value may still change
     * @throws IllegalArgumentException if the value is too long, or this is a lease
     * @throws InterruptedException if the thread is interrupted
     */
    public final void setValue(String value) throws InterruptedException {
        state.setValue(value);
    }

    /**
     * Returns the permit of a semaphore that this hold occupies. A resource keeps one fence per slot.
     *
     * @return the slot, from 0. Always 0 for other locks
     */
    public final int slot() {
        return state.slot();
    }

    /**
     * Checks the lock like {@link #fence()}, without an exception.
     *
     * @return false if the lock was lost or released, or is unconfirmed after a suspend
     */
    public final boolean isHeld() {
        return state.isHeld();
    }

    /**
     * Returns the time for which the lock lasts without another renewal, unless it is revoked by force.
     *
     * @return zero unless the lock {@linkplain #isHeld() is held}
     */
    public final Duration remaining() {
        return state.remaining();
    }

    /**
     * Returns the notification of a loss. Its actions may block without delaying the client. While the process cannot
     * start threads, all holds share one thread for their actions.
     *
     * @return a stage that completes normally, with the cause. It never completes if the lock is released first
     */
    public final CompletionStage<LockLostException> lost() {
        return state.lost();
    }

    /**
     * Returns the notification that an operator has asked for the lock. It stays held until it is closed.
     *
     * @return a stage that completes at the next renewal after {@code lockstep revoke}, or after the start of a move
     *     of the lock's namespace
     */
    public final CompletionStage<Void> releaseRequested() {
        return state.releaseRequested();
    }

    /**
     * Interrupts the calling thread when the lock is lost, or at once if it has been. No interrupt follows
     * {@link #close()}. If that thread closes the hold, its interrupt is cleared, and the exception reports the loss.
     *
     * @return this hold
     */
    public final Hold interruptOnLoss() {
        state.interruptOnLoss();
        return this;
    }

    /**
     * Releases the lock. Waits up to 2 s for the cluster, even if the thread is interrupted, and then keeps trying in
     * the background. Later calls do nothing.
     *
     * @throws LockLostException if the lock had been lost, so that the work may not have been exclusive
     */
    @Override
    public final void close() {
        close(Deadline.after(Cleanups.TIMEOUT));
    }

    @Override
    public final String toString() {
        return state.toString();
    }

    final void close(Deadline handOver) {
        try {
            state.close(handOver);
        } finally {
            // A hold that is being closed must not look discarded.
            Reference.reachabilityFence(this);
        }
    }
}
