package lockstep;

import java.time.Duration;
import java.util.Optional;

/**
 * Describes a lock to acquire. It is immutable and holds nothing, so it can be stored, shared and reused.
 *
 * <p>Waiters are served in order, and keep waiting through outages. An acquire that throws leaves no lock and no
 * waiter behind. Each can throw {@link LockstepException} if the cluster rejects it, {@link IllegalArgumentException}
 * for a duration outside its range, and {@link IllegalStateException} if the client is closed.
 */
public final class LockRequest {
    final LockstepClient client;
    private final String name;
    private final String mode;
    private final int permits;
    private final String value;
    private final TimeLimits limits;

    LockRequest(LockstepClient client, String name, String mode, int permits, String value, TimeLimits limits) {
        this.client = client;
        this.name = Arguments.name(name);
        this.mode = mode;
        this.permits = permits;
        this.value = value;
        this.limits = limits;
    }

    /**
     * Publishes a value while the lock is held, such as a leader's address.
     *
     * @param text up to 1,024 bytes of UTF-8
     * @return a new request
     */
    public LockRequest withValue(String text) {
        return new LockRequest(client, name, mode, permits, Arguments.value(text), limits);
    }

    /**
     * Keeps the lock unavailable after a loss, so that writes in transit can drain.
     *
     * @param duration up to 60 s
     * @return a new request
     */
    public LockRequest withLockDelay(Duration duration) {
        return with(new TimeLimits(duration, limits.maxHold(), limits.minHold()));
    }

    /**
     * Ends the hold at a fixed time after its grant, despite renewals. That counts as a loss.
     *
     * @param duration from 1 s to 30 days, or zero for no limit
     * @return a new request
     */
    public LockRequest withMaxHold(Duration duration) {
        return with(new TimeLimits(limits.lockDelay(), duration, limits.minHold()));
    }

    /**
     * Keeps the lock unavailable for a fixed time after its grant, even if it is released.
     *
     * @param duration up to 24 h
     * @return a new request
     */
    public LockRequest withMinHold(Duration duration) {
        return with(new TimeLimits(limits.lockDelay(), limits.maxHold(), duration));
    }

    /**
     * Waits for the lock without a time limit. The client renews the hold until it is closed.
     *
     * @return the hold
     * @throws InterruptedException if the thread is interrupted
     */
    public Hold acquire() throws InterruptedException {
        return acquire(Deadline.FOREVER);
    }

    /**
     * Waits for the lock for a limited time.
     *
     * @param timeout the longest wait. Zero is like {@link #tryAcquire()}, but with an exception that names the holder
     * @return the hold
     * @throws LockBusyException if the lock stays taken
     * @throws UnavailableException if the cluster has not answered 250 ms after the timeout. A client that is
     *     connecting for the first time, or still gets answers, may take up to 2 s more than the timeout
     * @throws InterruptedException if the thread is interrupted
     */
    public Hold acquire(Duration timeout) throws InterruptedException {
        var acquisition = start(timeout);
        return acquisition.hold().orElseThrow(acquisition::busy);
    }

    /**
     * Takes the lock if it is free. In the grace period after a restore, every lock appears taken, and the client logs
     * a warning once per namespace and minute.
     *
     * @return the hold, or nothing if the lock is taken
     * @throws UnavailableException after the {@linkplain LockstepClient.Builder#callTimeout call timeout}
     * @throws InterruptedException if the thread is interrupted
     */
    public Optional<Hold> tryAcquire() throws InterruptedException {
        return start(Duration.ZERO).hold();
    }

    /**
     * Like {@link #acquire()}, but holds the lock for a fixed time.
     *
     * @param ttl the duration of the lease, from 1 s to 24 h
     * @return the lease
     * @throws InterruptedException if the thread is interrupted
     */
    public Lease acquireLease(Duration ttl) throws InterruptedException {
        return acquireLease(ttl, Deadline.FOREVER);
    }

    /**
     * Like {@link #acquire(Duration)}, but holds the lock for a fixed time.
     *
     * @param ttl the duration of the lease, from 1 s to 24 h
     * @param timeout the longest wait
     * @return the lease
     * @throws InterruptedException if the thread is interrupted
     */
    public Lease acquireLease(Duration ttl, Duration timeout) throws InterruptedException {
        var acquisition = start(timeout);
        return acquisition.lease(ttl).orElseThrow(acquisition::busy);
    }

    /**
     * Like {@link #tryAcquire()}, but holds the lock for a fixed time.
     *
     * @param ttl the duration of the lease, from 1 s to 24 h
     * @return the lease, or nothing if the lock is taken
     * @throws InterruptedException if the thread is interrupted
     */
    public Optional<Lease> tryAcquireLease(Duration ttl) throws InterruptedException {
        return start(Duration.ZERO).lease(ttl);
    }

    /**
     * Campaigns for the lock on a new thread, and runs the work there each time this client is elected.
     *
     * @param work the leader's work
     * @return the election. Close it to resign
     */
    public Election lead(Election.Work work) {
        return client.start(new Election(client, this, work));
    }

    /**
     * Checks without blocking whether this client leads, for a health check or a gauge. Like {@link Hold#fence()}, it
     * reads the clocks, so it is false at once after a pause past the deadline. Writes still need the fence.
     *
     * @return true while the client holds this lock in this mode with a valid fence, through {@link #lead} or an
     *     acquire of any request. A lease does not count, because another process may have resumed it
     */
    public boolean isLeader() {
        return client.ownHolds.of(name).stream()
            .anyMatch(hold -> hold instanceof SessionHold own && own.request.mode.equals(mode) && own.isValid());
    }

    /** Whether that many holds explain a wait. A reader can wait for one, behind a writer in the queue. */
    boolean isBlockedBy(int holdCount) {
        return holdCount >= Math.max(1, permits);
    }

    /** Like {@link #acquire()}, but in a private session. Throws {@link LockLostException} if that ends. */
    Hold acquireIn(Session session, Outage outage) throws InterruptedException {
        return start(Deadline.FOREVER).holdIn(session, outage).orElseThrow();
    }

    boolean isShared() {
        return mode.equals("MODE_SHARED");
    }

    String name() {
        return name;
    }

    Duration lockDelay() {
        return limits.lockDelay();
    }

    Call addFields(Call call) {
        return call.with("name", name).with("mode", mode).with("permits", permits).with("options", limits.toJson())
            .withValue(value);
    }

    private Acquisition start(Duration timeout) {
        return new Acquisition(client, this, Acquisition.Wait.of(client, timeout));
    }

    private LockRequest with(TimeLimits changed) {
        return new LockRequest(client, name, mode, permits, value, changed);
    }
}
