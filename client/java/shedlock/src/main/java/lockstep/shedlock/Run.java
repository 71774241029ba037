package lockstep.shedlock;

import java.lang.System.Logger.Level;
import java.time.Duration;
import java.time.Instant;
import java.time.temporal.ChronoUnit;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.ConcurrentHashMap;
import lockstep.AdapterSupport;
import lockstep.Lease;
import lockstep.LockLostException;
import lockstep.LockstepException;
import lockstep.UnavailableException;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.core.SimpleLock;
import net.javacrumbs.shedlock.support.LockException;

/** One run of a job, from its grant through its extensions to its release. */
final class Run {
    private static final Duration TTL_MIN = Duration.ofSeconds(1);
    /** By job name. They are per thread, so that a run that outlasts its lease never sees its successor's fence. */
    private static final ThreadLocal<Map<String, Run>> RUNS = ThreadLocal.withInitial(ConcurrentHashMap::new);

    private final String name;
    private final Lease lease;
    /** Those of the thread that locked, because another thread may unlock. */
    private final Map<String, Run> runs = RUNS.get();
    /** A min-hold is fixed at the grant, so an extension's {@code lockAtLeastFor} postpones the release instead. */
    private volatile long earliestReleaseNanos = System.nanoTime();
    private volatile boolean isFinished;

    private Run(String name, Lease lease) {
        this.name = name;
        this.lease = lease;
    }

    static SimpleLock start(String name, Lease lease) {
        var run = new Run(name, lease);
        run.runs.put(name, run);
        return run.new Handle();
    }

    static Run ofCurrentThread(String name) {
        Run run = RUNS.get().get(name);
        if (run == null) {
            throw new IllegalStateException("this thread has not locked " + describe(name) + " with Lockstep; "
                + "get the hold in the job's own method, with the name in its @SchedulerLock");
        }
        return run;
    }

    static Duration ttl(LockConfiguration configuration) {
        Duration requested = configuration.getLockAtMostFor();
        return requested.compareTo(TTL_MIN) < 0 ? TTL_MIN : roundUp(requested);
    }

    /** The cluster counts whole milliseconds. */
    static Duration roundUp(Duration duration) {
        return duration.plusNanos(999_999).truncatedTo(ChronoUnit.MILLIS);
    }

    /** Wraps an error, and restores the thread's interrupt if that was the cause. */
    static LockException failure(String action, LockConfiguration configuration, Exception error) {
        String cause = error.getMessage();
        if (error instanceof InterruptedException) {
            Thread.currentThread().interrupt();
            cause = "the thread was interrupted";
        }
        String message = "cannot %s %s with lockAtMostFor %s and lockAtLeastFor %s: %s".formatted(
            action, describe(configuration.getName()), configuration.getLockAtMostFor(), configuration.getLockAtLeastFor(),
            cause);
        return new LockException(message, error);
    }

    Lease lease() {
        return lease;
    }

    /** Returns false if the lease has ended, or the job was unlocked. */
    private boolean renew(LockConfiguration configuration) {
        try {
            renewThroughOutage(ttl(configuration));
        } catch (LockLostException lost) {
            return false;
        } catch (LockstepException | IllegalArgumentException | InterruptedException error) {
            throw failure("extend", configuration, error);
        }
        if (isFinished) {
            return false;
        }
        long requestedNanos = System.nanoTime() + configuration.getLockAtLeastFor().toNanos();
        if (requestedNanos - earliestReleaseNanos > 0) {
            earliestReleaseNanos = requestedNanos;
        }
        return true;
    }

    /**
     * Retries until an unlock or an interrupt, or until the lease is lost at its local deadline. After one failed
     * extension, {@code KeepAliveLockProvider} would attempt no more, and the lease would expire under the running job.
     */
    private void renewThroughOutage(Duration ttl) throws InterruptedException {
        while (!isFinished) {
            try {
                lease.renew(ttl);
                return;
            } catch (UnavailableException outage) {
                AdapterSupport.log(Level.WARNING, "cannot extend " + describe(name) + " yet; retrying for up to "
                    + lease.remaining().toSeconds() + " s: " + outage.getMessage());
            }
        }
    }

    private void finish() {
        runs.remove(name, this);
        long delayNanos = earliestReleaseNanos - System.nanoTime();
        if (delayNanos <= 0) {
            release();
        } else if (delayNanos < lease.remaining().toNanos()) {
            // If the process exits first, the lease expires, which is later still.
            AdapterSupport.runAfter(Duration.ofNanos(delayNanos), this::release);
        } else if (!lease.isHeld()) {
            lease.lost().thenAccept(this::reportLoss);
        }
        AdapterSupport.endJob(lease);
    }

    /** ShedLock unlocks in a {@code finally} block, where an exception would replace the job's result or error. */
    private void release() {
        try {
            lease.close();
        } catch (LockLostException lost) {
            reportLoss(lost);
        } catch (IllegalStateException closed) {
            AdapterSupport.log(Level.WARNING,
                describe(name) + " stays locked for its lockAtMostFor: " + closed.getMessage());
        }
    }

    private static String describe(String name) {
        return "the job " + AdapterSupport.quote(name);
    }

    private void reportLoss(LockLostException lost) {
        AdapterSupport.log(Level.ERROR, describe(name) + " lost its lock, so another run may have overlapped it; "
            + "check that its lockAtMostFor is long enough: " + lost.getMessage());
    }

    /**
     * Valid until an unlock or a successful extension. ShedLock's own base class also rejects the unlock that follows a
     * failed extension, which would hide the loss.
     */
    private final class Handle implements SimpleLock {
        private volatile boolean isValid = true;

        @Override
        public void unlock() {
            checkValid();
            isValid = false;
            isFinished = true;
            // Spring may have put the job's transaction outside its lock, and the next run must see the commit.
            Transactions.afterCompletion(Run.this::finish);
        }

        @Override
        public Optional<SimpleLock> extend(Duration lockAtMostFor, Duration lockAtLeastFor) {
            checkValid();
            if (!renew(new LockConfiguration(Instant.now(), name, lockAtMostFor, lockAtLeastFor))) {
                return Optional.empty();
            }
            isValid = false;
            return Optional.of(new Handle());
        }

        private void checkValid() {
            if (!isValid) {
                throw new IllegalStateException("this lock of " + describe(name) + " was already unlocked or extended");
            }
        }
    }
}
