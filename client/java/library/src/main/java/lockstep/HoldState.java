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
 * The implementation of a {@link Hold}. Sessions and timers refer to this object instead, so that the garbage collector
 * can tell when the application has discarded its hold.
 *
 * <p>The client's close <em>dismisses</em> a hold: the application sees a loss, but the hold stays live and is renewed.
 */
abstract sealed class HoldState permits LeaseState, SessionHold {
    static final String CLIENT_CLOSED = "its client was closed";
    static final String NOT_RENEWED = "it was not renewed in time";
    private static final int NAMES_MAX = 3;

    final LockstepClient client;
    final long token;
    final Deadline granted = Deadline.now();
    final Thread acquirer = Thread.currentThread();
    /** Whether the library runs the work under this hold, which therefore outlasts even its own thread's close. */
    volatile boolean isBlock;
    /** Whether that work is an election's. */
    volatile boolean isTerm;
    private final String name;
    private final long fence;
    private final int slot;
    private final Duration lockDelay;
    private final CompletableFuture<LockLostException> lost = new CompletableFuture<>();
    private final CompletableFuture<Void> releaseRequested = new CompletableFuture<>();
    private final AtomicBoolean isConfirming = new AtomicBoolean();
    private final AtomicBoolean isEndReported = new AtomicBoolean();
    private final AtomicBoolean wasBlocking = new AtomicBoolean();
    private final AtomicReference<String> unreportedLoss = new AtomicReference<>();
    private volatile boolean wasFenceWithheld;
    private volatile boolean isDismissed;
    /** Null unless the hold is part of a set. Written under the mutex. */
    private volatile HoldGroup group;
    private final Lifetime lifetime;

    // Written under the mutex. A renewal reads them without it.
    private volatile Validity maxHold;
    private volatile String lossCause;
    private volatile boolean isClosed;

    // Guarded by this mutex, under which no application code runs.
    private final Mutex mutex = new Mutex();
    private Future<?> timer;
    /** Whether it was lost in another way than by a timely close of the client, which counts as a release. */
    private boolean hasFailed;
    private Thread worker;
    private boolean hasInterrupted;
    /** Whether {@link #lost} may have actions. */
    private boolean isLossObserved;

    HoldState(LockstepClient client, String name, Reply grant, Validity validity, Validity maxHold, Duration lockDelay) {
        this.client = client;
        this.name = name;
        this.token = grant.number("token");
        this.fence = grant.number("fence");
        this.slot = (int) grant.number("slot");
        this.lifetime = new Lifetime(validity);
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

    /** Lists a few of the holds' locks, for a log line. */
    static String nameSome(List<? extends HoldState> holds) {
        List<String> names = holds.stream().map(HoldState::name).distinct().toList();
        int shown = Math.min(names.size(), NAMES_MAX);
        return String.join(", ", names.subList(0, shown)) + (shown < names.size() ? " and " + (names.size() - shown) + " more" : "");
    }

    /** Called when the application has closed the hold. It may wait for the cluster until {@code handOver}. */
    void onClosed(Deadline handOver) {}

    /** Whether work remains under another hold of its session, so that its end cannot finish a close. */
    boolean hasWorkBeside() {
        return false;
    }

    final String name() {
        return name;
    }

    final long fence() {
        if (!isHeld()) {
            checkUsable();
            throw new UnavailableException(name + " is unconfirmed, because the machine was suspended or its clock "
                + "was set; try again when the cluster has answered", null);
        }
        return fence;
    }

    final long token() {
        fence();
        return token;
    }

    abstract String session();

    abstract void setValue(String value) throws InterruptedException;

    final int slot() {
        return slot;
    }

    final boolean isHeld() {
        boolean isValid = isValid();
        if (isUsable()) {
            wasFenceWithheld = !isValid;
        }
        return isValid;
    }

    /** Like {@link #isHeld}, for an observer whose check must not affect {@link #wasFenceWithheld}. */
    final boolean isValid() {
        // Reading the wall clock first makes an ordinary expiry a loss.
        boolean isInDoubt = lifetime.validity().isInDoubt() || maxHold.isInDoubt();
        if (!isUsable()) {
            return false;
        }
        if (isInDoubt && isConfirming.compareAndSet(false, true)) {
            Background.POOL.execute(this::tryConfirm);
        }
        return !isInDoubt;
    }

    final Duration remaining() {
        return isHeld() ? lifetime.validity().earliest().min(maxHold.earliest()).remaining() : Duration.ZERO;
    }

    final CompletionStage<LockLostException> lost() {
        mutex.run(() -> {
            if (isDismissed && !isLossObserved) {
                lost.complete(endedError());
            }
            isLossObserved = true;
        });
        return lost.minimalCompletionStage();
    }

    final CompletionStage<Void> releaseRequested() {
        return releaseRequested.minimalCompletionStage();
    }

    final void interruptOnLoss() {
        mutex.run(() -> {
            worker = Thread.currentThread();
            if (lossCause != null || isDismissed) {
                interruptWorker();
            }
        });
    }

    @Override
    public final String toString() {
        return name + " with fence " + fence;
    }

    final void close(Deadline handOver) {
        if (!closeLocally()) {
            return;
        }
        boolean wasHeld = releaseClosed(handOver);
        onClosed(handOver);
        if (isDismissed && !hasWorkBeside()) {
            client.onWorkEnd(handOver);
        }
        if (!wasHeld || isDismissed) {
            throw endedError();
        }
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
        if (lossCause == null && !isClosed && (lifetime.hasEnded() || maxHold.deadline().hasPassed())) {
            lose(deadline().equals(maxHold.deadline()) ? "it reached its max-hold" : NOT_RENEWED);
        }
        // The mutex makes a loss visible only together with its effects.
        return lossCause == null ? !isClosed : mutex.get(() -> false);
    }

    /** Whether the hold is live for the application too. */
    final boolean isUsable() {
        return isLive() && !isDismissed;
    }

    final boolean isDismissed() {
        return isDismissed;
    }

    final void checkUsable() {
        if (!isUsable()) {
            throw endedError();
        }
    }

    final boolean isLost() {
        return !isLive() && lossCause != null;
    }

    /** Whether the application's latest check failed only because the hold was in doubt. */
    final boolean wasFenceWithheld() {
        return wasFenceWithheld;
    }

    /** Whether the hold has run out within its lock-delay. A release would then skip the delay, so it must wait. */
    final boolean isInLockDelay() {
        return mutex.get(() -> isLost() && deadline().hasPassed() && !deadline().plus(lockDelay).hasPassed());
    }

    /** Whether the hold ran out at most that long ago for lack of a renewal, and the application still has it open. */
    final boolean hasLapsedWithin(Duration time) {
        return mutex.get(() -> {
            Deadline end = lifetime.validity().deadline();
            boolean isOpen = !isClosed && (group == null || group.isFull());
            return isOpen && end.hasPassed() && !end.plus(time).hasPassed() && !maxHold.deadline().hasPassed();
        });
    }

    /** Records that the hold has blocked its own client for long. Returns true only once. */
    final boolean markBlocking() {
        return !wasBlocking.getAndSet(true);
    }

    /** Reports to a set from now on, starting with what has happened since the grant. */
    final void join(HoldGroup joined) {
        mutex.run(() -> {
            group = joined;
            group.lowerBound(lifetime.validity().min(maxHold));
            if (lossCause != null) {
                group.onLoss(this, hasFailed);
            }
            if (lossCause != null || isDismissed) {
                group.onEnd(this);
                group.notifyOfLoss(this);
            }
        });
    }

    /** Returns the end on both clocks. It is unlimited if the hold has ended. */
    final Validity liveUntil() {
        return mutex.get(() -> isLive() ? lifetime.validity().min(maxHold) : Validity.unlimited());
    }

    /** Whether the hold must keep its lock-delay because its set is lost. The caller must not have a hold's mutex. */
    final boolean owesSetDelay() {
        return !lockDelay.isZero() && group != null && group.hasFailed();
    }

    /** Moves the deadline, unless it has passed. */
    final void extend(Validity renewal) {
        boolean movesBack = renewal.wallDeadlineMs() < lifetime.validity().wallDeadlineMs();
        if (isLive() && lifetime.extend(renewal) && movesBack && group != null) {
            group.lowerBound(lifetime.validity());
        }
    }

    final boolean isMaxHoldInDoubt() {
        return mutex.get(() -> maxHold.isInDoubt());
    }

    final void correctMaxHold(Validity confirmed) {
        mutex.run(() -> {
            if (isLive()) {
                maxHold = confirmed;
                if (group != null) {
                    group.lowerBound(confirmed);
                }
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
            if (!isDismissed) {
                stopWork();
                notifyThrough(lost);
            }
        });
    }

    /** Tells the work to stop, as after a loss. The caller must hold no session's or hold's mutex. */
    final void dismiss() {
        mutex.run(() -> {
            if (isUsable()) {
                reportEndToGroup();
                isDismissed = true;
                stopWork();
                // Most holds have no actions, and a thread and an exception for each would dominate a close.
                if (isLossObserved) {
                    notifyThrough(lost);
                }
            }
        });
        reportEnd();
    }

    /** Gives the listener the events of an ended hold that it has not had yet. */
    final void reportEnd() {
        if (!isEndReported.getAndSet(true)) {
            client.ownHolds.remove(this);
            client.events.onRelease(name, granted.elapsed());
        }
        String cause = unreportedLoss.getAndSet(null);
        if (cause != null) {
            client.events.onLoss(name, new LockLostException(name, cause));
        }
    }

    final void onReleaseRequest() {
        if (isUsable() && !releaseRequested.isDone()) {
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

    /** Completes a notification of this hold's loss on another thread, after the listener's events. */
    final void notifyThrough(CompletableFuture<LockLostException> notification) {
        Background.executeUrgently(() -> {
            reportEnd();
            notification.complete(endedError());
        });
    }

    /** Releases a closed hold, unless that would skip its lock-delay. Returns false if it was lost. */
    private boolean releaseClosed(Deadline handOver) {
        if (isLost()) {
            if (!isInLockDelay()) {
                release(Deadline.now());
            }
            return false;
        }
        if (owesSetDelay()) {
            // The hold stays in its session until then, so that the session is not closed either.
            Background.at(Deadline.after(lockDelay), () -> Background.POOL.execute(() -> release(Deadline.now())));
            return true;
        }
        if (release(handOver)) {
            return true;
        }
        mutex.run(() -> recordLoss("it had ended before its release"));
        reportEnd();
        return false;
    }

    private void stopWork() {
        interruptWorker();
        if (group != null) {
            group.notifyOfLoss(this);
        }
    }

    private void reportEndToGroup() {
        if (group != null) {
            group.onEnd(this);
        }
    }

    private Deadline deadline() {
        return lifetime.validity().deadline().min(maxHold.deadline());
    }

    /** Returns false if the hold was closed before. */
    private boolean markClosed() {
        // This also records a deadline that has just passed.
        if (!isLive() && isClosed) {
            return false;
        }
        isClosed = true;
        reportEndToGroup();
        timer.cancel(false);
        if (hasInterrupted && worker == Thread.currentThread()) {
            Thread.interrupted();
        }
        return true;
    }

    private void recordLoss(String cause) {
        lossCause = cause;
        hasFailed = !cause.equals(CLIENT_CLOSED) || deadline().hasPassed();
        if (group != null) {
            group.onLoss(this, hasFailed);
        }
        // After the client's close, a loss is expected, and a lease may have continued in another process.
        if (!client.isClosed()) {
            unreportedLoss.set(cause);
        }
    }

    private LockLostException endedError() {
        String cause = mutex.get(() -> isDismissed ? CLIENT_CLOSED : lossCause);
        return new LockLostException(name, cause == null ? "it was released" : cause);
    }

    private void tryConfirm() {
        try {
            confirm();
        } catch (LockstepException | IllegalStateException | InterruptedException error) {
            // The hold stays in doubt, so the next check asks again.
            Log.add(Level.DEBUG, "cannot confirm " + name + ": " + error.getMessage());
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
