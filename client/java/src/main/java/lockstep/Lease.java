package lockstep;

import java.time.Duration;
import java.util.concurrent.CompletableFuture;

/**
 * A lock that lasts for a fixed time, and can outlive its client and process. Nothing renews it automatically.
 *
 * <p>{@link #close()} releases it, which needs an open client. To continue in another process, store its
 * {@link #key()} instead of closing it, and call {@link LockstepClient#resumeLease} there.
 */
public final class Lease extends Hold {
    /** How long an abandoned lease may outlast its TTL: 30 s in the queue, and some time without a cluster leader. */
    private static final Duration LATENESS_MAX = Duration.ofMinutes(2);

    private final String key;
    /** When the lease ends at the cluster if every renewal was executed, including those without a reply. */
    private volatile Deadline expiry;

    Lease(LockstepClient client, String name, String key, Reply grant, Duration lockDelay) {
        // The cluster applies a max-hold to each renewal.
        super(client, name, grant, grant.validUntil(), Deadline.after(Deadline.FOREVER), lockDelay);
        this.key = key;
        this.expiry = grant.validUntil();
    }

    /**
     * Returns the proof of ownership.
     *
     * @return a secret; keep it out of logs
     */
    public String key() {
        return key;
    }

    /**
     * Extends the lease. This never shortens it or changes its fence.
     *
     * @param ttl the new duration from now, from 1 s to 24 h
     * @throws LockLostException if the lease has ended
     * @throws UnavailableException after the request timeout. The lease keeps its previous deadline
     * @throws InterruptedException if the thread is interrupted
     */
    public void renew(Duration ttl) throws InterruptedException {
        Call call = client.call("renew-lease", () -> !isHeld());
        expiry = expiry.max(Deadline.after(Arguments.leaseTtl(ttl)));
        try {
            Reply grant = renew(call, name(), key, ttl);
            extend(grant.validUntil());
            if (grant.flag("release_requested")) {
                onRevokeRequest();
            }
        } catch (LockLostException error) {
            lose("the lease has expired, or was released or revoked");
        } catch (UnavailableException error) {
            if (isHeld()) {
                throw error;
            }
        }
        // A renewal that arrives after the deadline does not revive the lease.
        fence();
    }

    @Override
    CompletableFuture<Boolean> release() {
        client.checkOpen();
        return release(client, name(), key, expiry.remaining())
            .thenApply(reply -> reply == null || reply.flag("released"));
    }

    static Reply renew(Call call, String name, String key, Duration ttl) throws InterruptedException {
        try {
            return call.with("name", name).with("key", key).with("ttl_ms", ttl.toMillis()).send().grant();
        } catch (LockstepException error) {
            if (error.reason().matches("LOST|STALE_TOKEN")) {
                throw new LockLostException(name, "the lease has ended, or its key is wrong");
            }
            throw error;
        }
    }

    /** Ends a key in the background, whether it holds the lock or waits for it. */
    static CompletableFuture<Reply> release(LockstepClient client, String name, String key, Duration ttl) {
        return new Call(client.transport, "release-lease", Deadline.after(ttl.plus(LATENESS_MAX)), () -> false)
            .with("name", name).with("key", key).deliver();
    }
}
