package lockstep;

import java.time.Duration;

/**
 * A lock that lasts for a fixed time, and can outlive its client and process. Nothing renews it automatically.
 *
 * <p>{@link #close()} releases it, which needs an open client. To continue in another process, store its
 * {@link #key()} instead of closing it, and call {@link LockstepClient#resumeLease} there.
 */
public final class Lease extends Hold {
    private final LeaseState lease;

    Lease(LeaseState lease) {
        super(lease);
        this.lease = lease;
    }

    /**
     * Returns the proof of ownership.
     *
     * @return a secret; keep it out of logs
     */
    public String key() {
        return lease.key();
    }

    /**
     * Extends the lease. This never shortens it or changes its fence.
     *
     * @param ttl the new duration from now, from 1 s to 24 h
     * @throws LockLostException if the lease has ended
     * @throws UnavailableException after the call timeout. The lease keeps its previous deadline
     * @throws InterruptedException if the thread is interrupted
     */
    public void renew(Duration ttl) throws InterruptedException {
        lease.renew(ttl);
    }
}
