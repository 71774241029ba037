package lockstep;

import java.time.Duration;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import java.util.TreeSet;
import java.util.concurrent.CompletableFuture;
import java.util.function.Supplier;

/**
 * Limits a session's acquires in transit. The cell remembers 64 skipped request ids, and refuses an older one as stale.
 *
 * <p>A long poll gets no reply while it is queued, so it counts as arrived once a later request, the barrier, has been
 * answered. Lock names take turns, so that the waiters for one lock do not delay another.
 */
final class Window {
    static final int PLACES = 64;
    /** A few long polls are usually for free locks, and their replies prove more than a barrier. */
    private static final int BARRIER_POLLS_MIN = PLACES / 4;
    private static final Duration CONGESTION_MIN = Duration.ofMillis(250);

    /** One acquire's place, which it may have to wait for. */
    final class Place {
        /** Completes on the thread that made room, outside the mutex. */
        final CompletableFuture<Void> admitted = new CompletableFuture<>();
        private final String name;
        private long round;
        private long arrival;
        private volatile boolean hasLeft;

        private Place(String name) {
            this.name = name;
        }

        /** The acquire was sent as a long poll. */
        void onLongPoll() {
            if (!hasLeft) {
                update(() -> {
                    if (!hasLeft) {
                        longPolls.add(this);
                    }
                });
            }
        }

        /** Like {@link #leave}, after the cluster has answered the acquire. */
        void onAnswer() {
            if (!hasLeft) {
                leave();
                if (pollCongestion()) {
                    onCongestion.run();
                }
            }
        }

        /** The acquire is refused or cancelled, or will not be sent. Later calls do nothing. */
        void leave() {
            if (!hasLeft) {
                update(() -> remove(this));
            }
        }
    }

    private final Supplier<CompletableFuture<?>> barrier;
    private final Runnable onCongestion;
    /** The acquires that have or await a place. Written under the mutex. */
    private volatile int load;

    // Guarded by this mutex.
    private final Mutex mutex = new Mutex();
    private final TreeSet<Place> waiting =
        new TreeSet<>(Comparator.<Place>comparingLong(place -> place.round).thenComparingLong(place -> place.arrival));
    private final Rounds rounds = new Rounds();
    private final Set<Place> longPolls = new HashSet<>();
    private int inTransit;
    private long arrivals;
    private boolean hasBarrier;
    /** Since when acquires have been waiting, and others have been answered, without a break. It may be null. */
    private Deadline congestedSince;
    private Deadline lastAnswer = Deadline.now();

    /**
     * {@code barrier} starts a request that goes through the cell's log, as an acquire does. {@code onCongestion} runs
     * every 250 ms while the window stays full although acquires are being answered.
     */
    Window(Supplier<CompletableFuture<?>> barrier, Runnable onCongestion) {
        this.barrier = barrier;
        this.onCongestion = onCongestion;
    }

    int load() {
        return load;
    }

    /** Queues an acquire, which must {@link Place#leave} in any case. */
    Place enter(String name) {
        var place = new Place(name);
        update(() -> {
            place.round = rounds.join(name);
            place.arrival = arrivals++;
            waiting.add(place);
        });
        return place;
    }

    /** Applies a change, and then admits the waiters that fit. If others remain, it asks about the long polls. */
    private void update(Runnable change) {
        List<Place> admitted = new ArrayList<>();
        List<Place> unconfirmed = mutex.get(() -> {
            change.run();
            while (inTransit < PLACES && !waiting.isEmpty()) {
                Place place = waiting.pollFirst();
                rounds.leave(place.name, place.round);
                rounds.onServed(place.round);
                inTransit++;
                admitted.add(place);
            }
            load = inTransit + waiting.size();
            if (waiting.isEmpty()) {
                congestedSince = null;
            }
            if (hasBarrier || waiting.isEmpty() || longPolls.size() < BARRIER_POLLS_MIN) {
                return List.of();
            }
            hasBarrier = true;
            return List.copyOf(longPolls);
        });
        admitted.forEach(place -> place.admitted.complete(null));
        if (!unconfirmed.isEmpty()) {
            barrier.get().whenComplete((reply, failure) -> update(() -> {
                hasBarrier = false;
                unconfirmed.forEach(this::remove);
            }));
        }
    }

    /** Records an answer, and returns whether a report is due. */
    private boolean pollCongestion() {
        return load > PLACES && mutex.get(() -> {
            Deadline now = Deadline.now();
            if (congestedSince == null || lastAnswer.plus(CONGESTION_MIN).isBefore(now)) {
                congestedSince = now;
            }
            lastAnswer = now;
            boolean isDue = congestedSince.plus(CONGESTION_MIN).isBefore(now);
            if (isDue) {
                congestedSince = now;
            }
            return isDue;
        });
    }

    private void remove(Place place) {
        if (place.hasLeft) {
            return;
        }
        place.hasLeft = true;
        if (waiting.remove(place)) {
            rounds.leave(place.name, place.round);
        } else {
            longPolls.remove(place);
            inTransit--;
        }
    }
}
