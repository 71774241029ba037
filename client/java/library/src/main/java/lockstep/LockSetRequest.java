package lockstep;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collection;
import java.util.Comparator;
import java.util.List;
import java.util.Optional;
import java.util.function.Function;

/**
 * Describes several locks to acquire together: all or none. It is immutable, and fails like a {@link LockRequest}.
 *
 * <p>Every Lockstep library takes them one at a time in the order of their UTF-8 bytes, so two sets cannot deadlock.
 */
public final class LockSetRequest {
    private static final Comparator<String> ORDER =
        Comparator.comparing(name -> name.getBytes(UTF_8), Arrays::compareUnsigned);

    private final LockstepClient client;
    private final List<LockRequest> requests;

    private LockSetRequest(LockstepClient client, List<LockRequest> requests) {
        this.client = client;
        this.requests = requests;
    }

    static LockSetRequest of(LockstepClient client, Collection<String> names, Function<String, LockRequest> describe) {
        Arguments.require(!names.isEmpty(), "at least one lock name is required");
        return new LockSetRequest(client, names.stream().distinct().sorted(ORDER).map(describe).toList());
    }

    /**
     * Applies {@link LockRequest#withValue} to each lock.
     *
     * @param text up to 1,024 bytes of UTF-8
     * @return a new request
     */
    public LockSetRequest withValue(String text) {
        return with(request -> request.withValue(text));
    }

    /**
     * Applies {@link LockRequest#withLockDelay} to each lock.
     *
     * @param duration up to 60 s
     * @return a new request
     */
    public LockSetRequest withLockDelay(Duration duration) {
        return with(request -> request.withLockDelay(duration));
    }

    /**
     * Applies {@link LockRequest#withMaxHold} to each lock, from its own grant.
     *
     * @param duration from 1 s to 30 days, or zero for no limit
     * @return a new request
     */
    public LockSetRequest withMaxHold(Duration duration) {
        return with(request -> request.withMaxHold(duration));
    }

    /**
     * Waits for the locks without a time limit.
     *
     * @return the holds
     * @throws InterruptedException if the thread is interrupted
     */
    public HoldSet acquire() throws InterruptedException {
        return acquire(Deadline.FOREVER);
    }

    /**
     * Waits for the locks for a limited time.
     *
     * @param timeout the longest wait for all of them together
     * @return the holds
     * @throws LockBusyException if a lock stays taken
     * @throws UnavailableException if the cluster has not answered in time, as for {@link LockRequest#acquire(Duration)}
     * @throws InterruptedException if the thread is interrupted
     */
    public HoldSet acquire(Duration timeout) throws InterruptedException {
        return acquireAll(timeout, true).orElseThrow();
    }

    /**
     * Takes the locks if all of them are free.
     *
     * @return the holds, or nothing if a lock is taken
     * @throws UnavailableException after the call timeout
     * @throws InterruptedException if the thread is interrupted
     */
    public Optional<HoldSet> tryAcquire() throws InterruptedException {
        return acquireAll(Duration.ZERO, false);
    }

    private Optional<HoldSet> acquireAll(Duration timeout, boolean throwsIfBusy) throws InterruptedException {
        var wait = Acquisition.Wait.of(client, timeout);
        List<Hold> taken = new ArrayList<>();
        var group = new HoldGroup();
        try {
            while (taken.size() < requests.size()) {
                var acquisition = new Acquisition(client, requests.get(taken.size()), wait);
                Optional<Hold> hold = acquisition.hold();
                if (hold.isEmpty() && !throwsIfBusy) {
                    return Optional.empty();
                }
                taken.add(hold.orElseThrow(acquisition::busy));
                group.add(hold.get().state, taken.size() == requests.size());
                // Taking only the lost lock again would break the order.
                if (group.hasLoss()) {
                    HoldSet.release(taken, wait.nextLimit());
                    taken.clear();
                    group = new HoldGroup();
                }
            }
            return Optional.of(new HoldSet(taken, group));
        } catch (InterruptedException error) {
            abandon(taken);
            throw error;
        } catch (UnavailableException error) {
            boolean wasAnswering = error.getCause() == null && !taken.isEmpty()
                && wait.hasRunOutSoonAfter(taken.get(taken.size() - 1).state.granted);
            String message = "acquired " + taken.size() + " of " + requests.size() + " locks in the time allowed; "
                + (wasAnswering ? "they are taken one at a time, so allow more time or take fewer" : error.getMessage());
            abandon(taken);
            throw new UnavailableException(message, error.getCause());
        } finally {
            if (taken.size() < requests.size()) {
                HoldSet.release(taken, wait.nextLimit());
            }
        }
    }

    /** The caller must not wait for a cluster that may be down. */
    private static void abandon(List<Hold> taken) {
        HoldSet.release(taken, Deadline.now());
        taken.clear();
    }

    private LockSetRequest with(Function<LockRequest, LockRequest> change) {
        return new LockSetRequest(client, requests.stream().map(change).toList());
    }
}
