package lockstep;

import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.Future;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicReference;

/**
 * A granted lock. It belongs to this object, never to a thread: any thread may use or close it, and a second acquire
 * waits for the first even on the same thread.
 *
 * <p>The lock is lost if it is not renewed in time, if an operator revokes it by force, if it reaches its
 * max-hold, or if its client is closed (except for a {@link Lease}). A loss is final.
 */
public abstract sealed class Hold implements AutoCloseable permits Lease, SessionHold {
    final LockstepClient client;
    final long token;
    private final String name;
    private final long fence;
    private final int slot;
    private final Duration lockDelay;
    private final Deadline granted = Deadline.now();
    private final CompletableFuture<LockLostException> lost = new CompletableFuture<>();
    private final CompletableFuture<Void> releaseRequested = new CompletableFuture<>();
    private final AtomicBoolean isConfirming = new AtomicBoolean();
    private final AtomicBoolean isEndReported = new AtomicBoolean();
    private final AtomicReference<String> unreportedLoss = new AtomicReference<>();
    private volatile boolean wasFenceWithheld;
    private volatile List<Hold> set = List.of();

    // Guarded by this mutex, under which no application code runs.
    private final Mutex mutex = new Mutex();
    private Validity validity;
    private Validity maxHold;
    private Future<?> timer;
    private String lossCause;
    /** Whether it was lost in another way than by a timely close of the client, which counts as a release. */
    private boolean hasFailed;
    private boolean isClosed;
    private Thread worker;
    private boolean hasInterrupted;

    Hold(LockstepClient client, String name, Reply grant, Validity validity, Validity maxHold, Duration lockDelay) {
        this.client = client;
        this.name = name;
        this.token = grant.number("token");
        this.fence = grant.number("fence");
        this.slot = (int) grant.number("slot");
        this.validity = validity;
        this.maxHold = maxHold;
        this.lockDelay = lockDelay;
        if (grant.flag("release_requested")) {
            releaseRequested.complete(null);
        }
        mutex.run(() -> timer = Background.at(deadline(), this::onTimer));
    }

    /** Releases, from {@code handOver} on in the background. Returns false if the hold had certainly ended before. */
    abstract boolean release(Deadline handOver);

    /** Asks the cluster how long a hold that is in doubt still lasts. */
    abstract void confirm() throws InterruptedException;

    /**
     * Returns the lock's name.
     *
     * @return a name such as {@code /ls/shop/import}
     */
    public final String name() {
        return name;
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
        if (!isHeld()) {
            checkLive();
            throw new UnavailableException(name + " is unconfirmed, because the machine was suspended or its clock "
                + "was set; try again when the cluster has answered", null);
        }
        return fence;
    }

    /**
     * Returns the number for {@link LockstepClient#check}. It fails like {@link #fence()}.
     *
     * @return the grant's token, which equals the fence unless the lock is shared
     */
    public final long token() {
        fence();
        return token;
    }

    /**
     * Returns the public id of the hold's session, which is needed to check a shared lock's or semaphore's token.
     *
     * @return the id, which is no secret. Empty for a lease
     */
    public abstract String session();

    /**
     * Replaces the value that readers and watchers see. Of concurrent calls, the one that started last wins.
     *
     * @param value up to 1,024 bytes of UTF-8
     * @throws LockLostException if the lock was lost or released
     * @throws UnavailableException after the call timeout. The value may still change
     * @throws IllegalArgumentException if the value is too long, or this is a lease
     * @throws InterruptedException if the thread is interrupted
     */
    public abstract void setValue(String value) throws InterruptedException;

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
     * @return false if the lock was lost or released, or is unconfirmed after a suspend
     */
    public final boolean isHeld() {
        // Reading the wall clock first makes an ordinary expiry a loss.
        boolean isInDoubt = mutex.get(() -> validity.isInDoubt() || maxHold.isInDoubt());
        if (!isLive()) {
            return false;
        }
        wasFenceWithheld = isInDoubt;
        if (isInDoubt && isConfirming.compareAndSet(false, true)) {
            Background.POOL.execute(this::tryConfirm);
        }
        return !isInDoubt;
    }

    /**
     * Returns the time for which the lock lasts without another renewal, unless it is revoked by force.
     *
     * @return zero unless the lock {@linkplain #isHeld() is held}
     */
    public final Duration remaining() {
        return isHeld() ? mutex.get(() -> validity.earliest().min(maxHold.earliest()).remaining()) : Duration.ZERO;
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
    public final CompletionStage<Void> releaseRequested() {
        return releaseRequested.minimalCompletionStage();
    }

    /**
     * Interrupts the calling thread when the lock is lost, or at once if it has been. No interrupt follows
     * {@link #close()}. If that thread closes the hold, its interrupt is cleared, and the exception reports the loss.
     *
     * @return this hold
     */
    public final Hold interruptOnLoss() {
        mutex.run(() -> {
            worker = Thread.currentThread();
            if (lossCause != null) {
                interruptWorker();
            }
        });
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
        return name + " with fence " + fence;
    }

    final void close(Deadline handOver) {
        if (!closeLocally()) {
            return;
        }
        if (isLost()) {
            if (!isInLockDelay()) {
                release(Deadline.now());
            }
        } else if (owesSetDelay()) {
            // The hold stays in its session until then, so that the session is not closed either.
            Background.at(Deadline.after(lockDelay), () -> Background.POOL.execute(() -> release(Deadline.now())));
            return;
        } else if (release(handOver)) {
            return;
        } else {
            mutex.run(() -> recordLoss("it had ended before its release"));
            reportEnd();
        }
        throw endedError();
    }

    /** Ends the hold without telling the cluster. Returns false if it was closed before. */
    final boolean closeLocally() {
        boolean wasOpen = mutex.get(this::markClosed);
        if (wasOpen) {
            reportEnd();
        }
        return wasOpen;
    }

    /** Whether the hold has not ended. It may be in doubt. */
    final boolean isLive() {
        return mutex.get(() -> {
            if (deadline().hasPassed()) {
                lose(deadline().equals(maxHold.deadline()) ? "it reached its max-hold" : "it was not renewed in time");
            }
            return lossCause == null && !isClosed;
        });
    }

    final void checkLive() {
        if (!isLive()) {
            throw endedError();
        }
    }

    final boolean isLost() {
        return mutex.get(() -> !isLive() && lossCause != null);
    }

    /** Whether the application's latest check failed only because the hold was in doubt. */
    final boolean wasFenceWithheld() {
        return wasFenceWithheld;
    }

    /** Whether the hold has run out within its lock-delay. A release would then skip the delay, so it must wait. */
    final boolean isInLockDelay() {
        return mutex.get(() -> isLost() && deadline().hasPassed() && !deadline().plus(lockDelay).hasPassed());
    }

    final void joinSet(List<Hold> holds) {
        set = holds;
    }

    /** Whether the hold must keep its lock-delay because its set is lost. The caller must not have a hold's mutex. */
    final boolean owesSetDelay() {
        return !lockDelay.isZero() && set.stream().anyMatch(Hold::hasFailed);
    }

    /** Moves the deadline, unless it has passed. */
    final void extend(Validity renewal) {
        mutex.run(() -> {
            if (isLive()) {
                validity = validity.extendedBy(renewal);
            }
        });
    }

    final boolean isMaxHoldInDoubt() {
        return mutex.get(() -> maxHold.isInDoubt());
    }

    final void correctMaxHold(Validity confirmed) {
        mutex.run(() -> {
            if (isLive()) {
                maxHold = confirmed;
                timer.cancel(false);
                onTimer();
            }
        });
    }

    /** The caller may hold a mutex, so the application is notified on another thread. */
    final void lose(String cause) {
        mutex.run(() -> {
            if (lossCause != null || isClosed) {
                return;
            }
            recordLoss(cause);
            timer.cancel(false);
            interruptWorker();
            Background.POOL.execute(() -> {
                reportEnd();
                lost.complete(endedError());
            });
        });
    }

    /** Gives the listener the events of an ended hold that it has not had yet. */
    final void reportEnd() {
        if (!isEndReported.getAndSet(true)) {
            client.events.onRelease(name, granted.elapsed());
        }
        String cause = unreportedLoss.getAndSet(null);
        if (cause != null) {
            client.events.onLoss(name, new LockLostException(name, cause));
        }
    }

    final void onReleaseRequest() {
        if (isLive() && !releaseRequested.isDone()) {
            releaseRequested.completeAsync(() -> null, Background.POOL);
        }
    }

    final void interruptWorker() {
        mutex.run(() -> {
            // A pending interrupt is the application's own, which close() must not clear.
            if (worker != null && !isClosed && !worker.isInterrupted()) {
                hasInterrupted = true;
                worker.interrupt();
            }
        });
    }

    private boolean hasFailed() {
        return mutex.get(() -> isLost() && hasFailed);
    }

    private Deadline deadline() {
        return validity.deadline().min(maxHold.deadline());
    }

    /** Returns false if the hold was closed before. */
    private boolean markClosed() {
        // This also records a deadline that has just passed.
        if (!isLive() && isClosed) {
            return false;
        }
        isClosed = true;
        timer.cancel(false);
        if (hasInterrupted && worker == Thread.currentThread()) {
            Thread.interrupted();
        }
        return true;
    }

    private void recordLoss(String cause) {
        lossCause = cause;
        hasFailed = !client.isClosed() || deadline().hasPassed();
        // After the client's close, a loss is expected, and a lease may have continued in another process.
        if (!client.isClosed()) {
            unreportedLoss.set(cause);
        }
    }

    private LockLostException endedError() {
        return new LockLostException(name, mutex.get(() -> lossCause == null ? "it was released" : lossCause));
    }

    private void tryConfirm() {
        try {
            confirm();
        } catch (LockstepException | IllegalStateException | InterruptedException error) {
            // The hold stays in doubt, so the next check asks again.
            Background.LOG.log(Level.DEBUG, "cannot confirm " + name + ": " + error.getMessage());
        } finally {
            isConfirming.set(false);
        }
    }

    private void onTimer() {
        mutex.run(() -> {
            if (isLive()) {
                timer = Background.at(deadline(), this::onTimer);
            }
        });
    }
}
