package lockstep;

import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.Future;

/**
 * A granted lock. It belongs to this object, never to a thread: any thread may use or close it, and a second acquire
 * waits for the first even on the same thread.
 *
 * <p>The lock is lost if it is not renewed in time, if an operator revokes it by force, if it reaches its
 * max-hold, or if its client is closed (except for a {@link Lease}). A loss is final.
 */
public abstract sealed class Hold implements AutoCloseable permits Lease, Session.SessionHold {
    private static final Duration RELEASE_TIMEOUT = Duration.ofSeconds(2);

    final LockstepClient client;
    private final String name;
    private final long fence;
    private final int slot;
    private final Deadline maxHoldEnd;
    private final Duration lockDelay;
    private final CompletableFuture<LockLostException> lost = new CompletableFuture<>();
    private final CompletableFuture<Void> revokeRequested = new CompletableFuture<>();

    // Guarded by this monitor, under which no application code runs.
    private final Object state = new Object();
    private Deadline deadline;
    private Future<?> timer;
    private String lossCause;
    private boolean isClosed;
    private Thread worker;
    private boolean hasInterrupted;

    Hold(LockstepClient client, String name, Reply grant, Deadline deadline, Deadline maxHoldEnd, Duration lockDelay) {
        this.client = client;
        this.name = name;
        this.fence = grant.number("fence");
        this.slot = (int) grant.number("slot");
        this.maxHoldEnd = maxHoldEnd;
        this.lockDelay = lockDelay;
        this.deadline = deadline.min(maxHoldEnd);
        if (grant.flag("release_requested")) {
            revokeRequested.complete(null);
        }
        synchronized (state) {
            timer = Background.at(this.deadline, this::onTimer);
        }
    }

    /** Starts the release. The result is false if the cluster had already ended the hold. */
    abstract CompletableFuture<Boolean> release();

    /**
     * Returns the lock's name.
     *
     * @return a name such as {@code /ls/shop/import}
     */
    public final String name() {
        return name;
    }

    /**
     * Returns the number to send with a write. Call this for each write: it checks the monotonic clock, so a process
     * that was paused past its deadline gets no fence.
     *
     * @return a positive number that increases with each new holder, and which is too large for a {@code double}.
     *     Concurrent shared holders have the same one
     * @throws LockLostException if the lock was lost or released
     */
    public final long fence() {
        synchronized (state) {
            if (!isHeld()) {
                throw new LockLostException(name, lossCause == null ? "it was released" : lossCause);
            }
            return fence;
        }
    }

    /**
     * Returns the permit of a semaphore that this hold occupies. A resource keeps one fence per slot.
     *
     * @return the slot, from 0. Always 0 for other locks
     */
    public final int slot() {
        return slot;
    }

    /**
     * Checks the lock like {@link #fence()}, without an exception.
     *
     * @return false if the lock was lost or released
     */
    public final boolean isHeld() {
        synchronized (state) {
            if (deadline.hasPassed()) {
                lose(deadline.equals(maxHoldEnd) ? "it reached its max-hold" : "it was not renewed in time");
            }
            return lossCause == null && !isClosed;
        }
    }

    /**
     * Returns the time for which the lock lasts without another renewal, unless it is revoked by force.
     *
     * @return zero if the lock was lost or released
     */
    public final Duration remaining() {
        synchronized (state) {
            return isHeld() ? deadline.remaining() : Duration.ZERO;
        }
    }

    /**
     * Returns the notification of a loss. Its actions may block without delaying the client.
     *
     * @return a stage that completes normally, with the cause. It never completes if the lock is released first
     */
    public final CompletionStage<LockLostException> lost() {
        return lost.minimalCompletionStage();
    }

    /**
     * Returns the notification that an operator has asked for the lock. It stays held until it is closed.
     *
     * @return a stage that completes at the next renewal after {@code lockstep revoke}, or after the start of a move
     *     of the lock's namespace
     */
    public final CompletionStage<Void> revokeRequested() {
        return revokeRequested.minimalCompletionStage();
    }

    /**
     * Interrupts the calling thread when the lock is lost, or at once if it has been. No interrupt follows
     * {@link #close()}. If that thread closes the hold, its interrupt is cleared, and the exception reports the loss.
     *
     * @return this hold
     */
    public final Hold interruptOnLoss() {
        synchronized (state) {
            worker = Thread.currentThread();
            if (lossCause != null) {
                interruptWorker();
            }
        }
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
        String cause;
        synchronized (state) {
            if (isClosed) {
                return;
            }
            cause = isHeld() ? null : lossCause;
            isClosed = true;
            timer.cancel(false);
            if (hasInterrupted && worker == Thread.currentThread()) {
                Thread.interrupted();
            }
        }
        CompletableFuture<Boolean> released = isInLockDelay() ? CompletableFuture.completedFuture(true) : release();
        if (cause == null && Boolean.FALSE.equals(Background.await(released, RELEASE_TIMEOUT))) {
            cause = "it had ended before its release";
            synchronized (state) {
                lossCause = cause;
            }
        }
        if (cause != null) {
            throw new LockLostException(name, cause);
        }
    }

    @Override
    public final String toString() {
        return name + " with fence " + fence;
    }

    final boolean isLost() {
        synchronized (state) {
            return !isHeld() && lossCause != null;
        }
    }

    /** Whether the hold has run out within its lock-delay. A release would then skip the delay, so it must wait. */
    final boolean isInLockDelay() {
        synchronized (state) {
            return isLost() && deadline.hasPassed() && !deadline.plus(lockDelay).hasPassed();
        }
    }

    /** Moves the deadline, unless it has passed. */
    final void extend(Deadline validUntil) {
        synchronized (state) {
            if (isHeld()) {
                deadline = deadline.max(validUntil).min(maxHoldEnd);
            }
        }
    }

    final void lose(String cause) {
        synchronized (state) {
            if (lossCause != null || isClosed) {
                return;
            }
            lossCause = cause;
            timer.cancel(false);
            interruptWorker();
        }
        Background.POOL.execute(() -> {
            var loss = new LockLostException(name, cause);
            // After a close, a loss is expected, and a lease may have continued in another process.
            if (!client.isClosed()) {
                client.losses.log(loss.getMessage());
            }
            lost.complete(loss);
        });
    }

    final void onRevokeRequest() {
        if (isHeld() && !revokeRequested.isDone()) {
            revokeRequested.completeAsync(() -> null, Background.POOL);
        }
    }

    final void interruptWorker() {
        synchronized (state) {
            // A pending interrupt is the application's own, which close() must not clear.
            if (worker != null && !isClosed && !worker.isInterrupted()) {
                hasInterrupted = true;
                worker.interrupt();
            }
        }
    }

    private void onTimer() {
        synchronized (state) {
            if (isHeld()) {
                timer = Background.at(deadline, this::onTimer);
            }
        }
    }
}
