package lockstep;

import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicReference;

/**
 * The state that the holds of a {@link HoldSet} share, so that a check of all of them takes constant time.
 *
 * <p>Each hold reports its end under its own mutex. A deadline can pass without a report, so the group also keeps a
 * lower bound on all deadlines, and visits the holds once a clock has passed that. It has no mutex of its own.
 */
final class HoldGroup {
    /** Only the acquiring thread uses it until the group is complete. */
    private final List<HoldState> holds = new ArrayList<>();
    private final AtomicReference<Validity> bound = new AtomicReference<>(Validity.unlimited());
    /** The first hold that became unusable, or null. */
    private final AtomicReference<HoldState> ended = new AtomicReference<>();
    private final AtomicBoolean isNotified = new AtomicBoolean();
    private final CompletableFuture<LockLostException> lost = new CompletableFuture<>();
    private volatile boolean isFull;
    private volatile boolean isComplete;
    private volatile boolean hasLoss;
    private volatile boolean hasFailure;

    void add(HoldState hold, boolean isLast) {
        holds.add(hold);
        isFull = isLast;
        hold.join(this);
    }

    /** Whether work may start. This precedes the last check for a loss, so any later loss finds it set. */
    boolean isFull() {
        return isFull;
    }

    /** Called once the application gets the set. */
    void complete() {
        isComplete = true;
    }

    /** Throws like {@link HoldState#fence} unless every hold has a fence. The caller must not have a hold's mutex. */
    void checkFences() {
        Validity seen = bound.get();
        if (ended.get() == null && (seen.isInDoubt() || seen.deadline().hasPassed())) {
            holds.forEach(HoldState::fence);
            raiseBound(seen);
        }
        if (ended.get() != null) {
            ended.get().checkUsable();
        }
    }

    boolean hasLoss() {
        recordExpiries();
        return hasLoss;
    }

    /** Whether a hold was lost in another way than by a timely close of the client, and work may have used the set. */
    boolean hasFailed() {
        if (isComplete && !hasFailure) {
            recordExpiries();
        }
        return isComplete && hasFailure;
    }

    CompletionStage<LockLostException> lost() {
        return lost.minimalCompletionStage();
    }

    /** A hold has joined, or its end has moved earlier on either clock. */
    void lowerBound(Validity end) {
        bound.accumulateAndGet(end, Validity::min);
    }

    void onEnd(HoldState hold) {
        ended.compareAndSet(null, hold);
    }

    void onLoss(HoldState hold, boolean isFailure) {
        onEnd(hold);
        hasLoss = true;
        if (isFailure) {
            hasFailure = true;
        }
    }

    /** Tells the application of the first loss, on another thread. */
    void notifyOfLoss(HoldState hold) {
        if (isNotified.compareAndSet(false, true)) {
            hold.notifyThrough(lost);
        }
    }

    private void recordExpiries() {
        Validity seen = bound.get();
        if (seen.deadline().hasPassed()) {
            raiseBound(seen);
        }
    }

    /** Each {@link #lowerBound} stores a new object, so the result is dropped if one ran meanwhile. */
    private void raiseBound(Validity seen) {
        bound.compareAndSet(seen, holds.stream().map(HoldState::liveUntil).reduce(Validity.unlimited(), Validity::min));
    }
}
