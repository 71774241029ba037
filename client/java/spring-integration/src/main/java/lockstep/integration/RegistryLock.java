package lockstep.integration;

import java.time.Duration;
import java.util.Optional;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.Condition;
import java.util.concurrent.locks.Lock;
import lockstep.Hold;
import lockstep.LockBusyException;
import lockstep.LockstepClient;
import lockstep.LockstepException;

/** Takes the process's local lock, and then the cluster's. All of its state is in the table. */
record RegistryLock(LockTable table, LockstepClient client, String name) implements Lock {
    private static final long WAIT_NANOS_MIN = TimeUnit.MILLISECONDS.toNanos(1);

    private interface LocalAcquire {
        boolean run(Lock local) throws InterruptedException;
    }

    private interface ClusterAcquire {
        Optional<Hold> run() throws InterruptedException;
    }

    RegistryLock {
        // Validates the name now, because the leader initiator would retry a later failure silently.
        client.lock(name);
    }

    @Override
    public void lock() {
        acquireUninterruptibly(RegistryLock::awaitLocal, this::awaitCluster);
    }

    @Override
    public void lockInterruptibly() throws InterruptedException {
        acquire(RegistryLock::awaitLocal, this::awaitCluster);
    }

    @Override
    public boolean tryLock() {
        return acquireUninterruptibly(Lock::tryLock, client.lock(name)::tryAcquire);
    }

    @Override
    public boolean tryLock(long time, TimeUnit unit) throws InterruptedException {
        long startNanos = System.nanoTime();
        return acquire(local -> local.tryLock(time, unit), () -> {
            if (time <= 0) {
                return client.lock(name).tryAcquire();
            }
            // A wait of zero would be a try, which lasts for the whole call timeout during an outage.
            long leftNanos = Math.max(WAIT_NANOS_MIN, unit.toNanos(time) - (System.nanoTime() - startNanos));
            return Optional.of(client.lock(name).acquire(Duration.ofNanos(leftNanos)));
        });
    }

    @Override
    public void unlock() {
        LockTable.Entry entry = table.owned(name);
        try {
            if (entry.local.getHoldCount() == 1) {
                entry.hold.close();
            }
        } finally {
            entry.local.unlock();
            table.leave(name);
        }
    }

    @Override
    public Condition newCondition() {
        throw new UnsupportedOperationException("Lockstep's locks have no conditions: a signal cannot reach other processes");
    }

    @Override
    public String toString() {
        return name;
    }

    private static boolean awaitLocal(Lock local) throws InterruptedException {
        local.lockInterruptibly();
        return true;
    }

    private Optional<Hold> awaitCluster() throws InterruptedException {
        return Optional.of(client.lock(name).acquire());
    }

    private boolean acquireUninterruptibly(LocalAcquire local, ClusterAcquire cluster) {
        boolean wasInterrupted = Thread.interrupted();
        try {
            while (true) {
                try {
                    return acquire(local, cluster);
                } catch (InterruptedException interrupt) {
                    wasInterrupted = true;
                }
            }
        } finally {
            if (wasInterrupted) {
                Thread.currentThread().interrupt();
            }
        }
    }

    private boolean acquire(LocalAcquire local, ClusterAcquire cluster) throws InterruptedException {
        LockTable.Entry entry = table.enter(name);
        boolean hasLocal = false;
        boolean hasBoth = false;
        try {
            hasLocal = local.run(entry.local);
            hasBoth = hasLocal && ensureHold(entry, cluster);
            return hasBoth;
        } finally {
            if (!hasBoth) {
                if (hasLocal) {
                    entry.local.unlock();
                }
                table.leave(name);
            }
        }
    }

    private boolean ensureHold(LockTable.Entry entry, ClusterAcquire cluster) throws InterruptedException {
        if (entry.local.getHoldCount() > 1) {
            // Throws after a loss. The leader initiator then unlocks and campaigns again; after `false` it would not unlock.
            entry.hold.fence();
            return true;
        }
        try {
            entry.hold = cluster.run().orElse(null);
            return entry.hold != null;
        } catch (LockBusyException busy) {
            return false;
        } catch (LockstepException error) {
            table.onFailure(name, error);
            throw error;
        }
    }
}
