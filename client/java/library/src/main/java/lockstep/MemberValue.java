package lockstep;

import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;
import java.util.stream.Collectors;

/** Keeps the value of a worker's hold of {@code NAME/members} up to date, with one update in flight. */
final class MemberValue {
    private static final int STUCK_INDEXES_MAX = 100;
    private static final long STUCK_INTERVAL_MS = 1_000;

    private final PartitionRequest request;
    private final PartitionRuns runs;
    private final Semaphore departure = new Semaphore(0);

    // Only the thread that joins and then publishes uses these.
    private boolean isLeaving;
    private String stuck;

    MemberValue(PartitionRequest request, PartitionRuns runs) {
        this.request = request;
        this.runs = runs;
        this.stuck = listStuck();
    }

    String text() {
        return "count=" + request.count
            + (request.id.isEmpty() ? "" : " id=" + request.id)
            + (isLeaving ? " leaving" : "")
            + (stuck.isEmpty() ? "" : " stuck=" + stuck);
    }

    /** Any thread may call this. */
    void announceLeaving() {
        departure.release();
    }

    /** Updates a hold that was acquired with {@link #text}, until it ends. */
    void publish(Hold hold) throws InterruptedException {
        String published = text();
        while (hold.state.isLive()) {
            if (departure.tryAcquire(STUCK_INTERVAL_MS, TimeUnit.MILLISECONDS)) {
                isLeaving = true;
            } else {
                stuck = listStuck();
            }
            try {
                if (!text().equals(published)) {
                    hold.setValue(text());
                    published = text();
                }
            } catch (LockstepException error) {
                // The update may have been applied, so even a return to the earlier value must be sent.
                published = null;
            }
        }
    }

    private String listStuck() {
        return runs.stuckIndexes().stream().limit(STUCK_INDEXES_MAX).map(String::valueOf).collect(Collectors.joining(","));
    }
}
