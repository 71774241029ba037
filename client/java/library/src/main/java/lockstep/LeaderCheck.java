package lockstep;

import java.io.IOException;
import java.lang.System.Logger.Level;
import java.net.SocketTimeoutException;
import java.time.Duration;
import java.util.concurrent.atomic.AtomicReference;

/**
 * Tells a proxy that is silent because it reaches no leader from one that is frozen or draining.
 *
 * <p>The check only logs. It delays no call, and moves none to another proxy.
 */
final class LeaderCheck {
    private static final Duration PROBE_TIMEOUT_MIN = Duration.ofMillis(500);
    private static final Duration READ_TIMEOUT = Duration.ofSeconds(1);
    /** The shortest time between the starts of two checks. */
    private static final Duration INTERVAL = Duration.ofSeconds(2);
    private static final Duration INTERVAL_WITHOUT_LEADER = Duration.ofSeconds(10);
    /** This lock need not exist or be readable, because a refusal also comes from a leader. */
    private static final String READ_BODY = "{\"name\":\"/ls/lockstep/leader-check\"}";

    private final Transport transport;
    /** Logs the first timeout that waits for the running check. It may be null. */
    private final AtomicReference<Runnable> postponed = new AtomicReference<>();

    // Guarded by this lock.
    private final CombiningLock lock = new CombiningLock();
    private boolean isRunning;
    /** The result of the latest check, which stands until the next is due. */
    private boolean isLeaderless;
    private Deadline next = Deadline.now();

    LeaderCheck(Transport transport) {
        this.transport = transport;
    }

    /**
     * Checks a proxy in the background, or uses a recent check. Runs {@code logTimeout}, which may be null, unless that
     * check finds no leader.
     */
    void start(Proxy proxy, Runnable logTimeout) {
        boolean isDue = lock.get(() -> {
            if (!isRunning && next.hasPassed()) {
                isRunning = true;
                Background.POOL.execute(() -> run(proxy));
            }
            if (isRunning) {
                postponed.compareAndSet(null, logTimeout);
            }
            return !isRunning && !isLeaderless;
        });
        if (isDue && logTimeout != null) {
            logTimeout.run();
        }
    }

    /** Logs the postponed timeout. A successful call does this at once, because the process may be about to exit. */
    void flush() {
        Runnable logTimeout = postponed.getAndSet(null);
        if (logTimeout != null) {
            logTimeout.run();
        }
    }

    private void run(Proxy proxy) {
        Deadline started = Deadline.now();
        boolean foundNoLeader = false;
        try {
            foundNoLeader = reachesNoLeader(proxy);
        } catch (IOException | InterruptedException error) {
            // The proxy itself has failed, as the postponed warning says.
        } finally {
            finish(proxy, started, foundNoLeader);
        }
    }

    private void finish(Proxy proxy, Deadline started, boolean foundNoLeader) {
        lock.run(() -> {
            isRunning = false;
            isLeaderless = foundNoLeader;
            next = started.plus(foundNoLeader ? INTERVAL_WITHOUT_LEADER : INTERVAL);
            if (foundNoLeader) {
                postponed.set(null);
            }
        });
        flush();
        if (foundNoLeader) {
            Log.add(Level.WARNING,
                "proxy " + proxy.url + " responds, but reaches no leader; check the nodes with `lockstep health`");
        }
    }

    private boolean reachesNoLeader(Proxy proxy) throws IOException, InterruptedException {
        // The warning about a frozen proxy waits for this limit.
        Deadline limit = Deadline.after(transport.attemptTimeout).max(Deadline.after(PROBE_TIMEOUT_MIN));
        try (Exchange probe = open(proxy, limit)) {
            if (proxy.probe(probe, "readyz", limit) != 503) {
                return false;
            }
        }
        // A draining proxy and a balancer without backends are not ready either, but they answer a read.
        Exchange read = open(proxy, Deadline.after(Proxy.PROBE_TIMEOUT));
        boolean isUnanswered = false;
        try {
            read.send(proxy.post(Method.GET_LOCK.path, transport.token(), READ_BODY));
            isUnanswered = read.poll(Deadline.after(READ_TIMEOUT), READ_TIMEOUT) == null;
            return isUnanswered;
        } finally {
            if (isUnanswered) {
                proxy.recovery.keepForLateReply(read);
            } else {
                read.close();
            }
        }
    }

    private static Exchange open(Proxy proxy, Deadline limit) throws IOException, InterruptedException {
        Connection connection = proxy.pool.take(Pool.Priority.CONTROL, "", () -> limit);
        if (connection == null) {
            throw new SocketTimeoutException("no connection yet");
        }
        return new Exchange(proxy.pool, connection);
    }
}
