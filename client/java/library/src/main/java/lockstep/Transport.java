package lockstep;

import java.lang.System.Logger.Level;
import java.net.SocketTimeoutException;
import java.time.Duration;
import java.util.List;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.Supplier;

/** The state that a client's calls share: proxies, credentials, unfinished cleanup, and a timer that runs in use. */
final class Transport {
    /** How soon a waiting call notices that it is obsolete, or that its proxy is frozen. */
    static final Duration TICK = Duration.ofMillis(200);
    /** How long the first connection may take, for which a new JVM must load and interpret its TLS code. */
    private static final Duration WARM_UP = Duration.ofSeconds(2);

    final List<Proxy> proxies;
    final Cleanups cleanups = new Cleanups();
    final BatchPause batchPause = new BatchPause();
    /** How long a first attempt may take. It leaves a keep-alive time to try several proxies within the TTL. */
    final Duration attemptTimeout;
    /** The index of the proxy to try first, usually the one that answered last. */
    volatile int preferred;
    volatile boolean isClosed;

    private final Supplier<String> token;
    private final Events events;
    private final LeaderCheck leaderCheck = new LeaderCheck(this);
    private final Set<Call> calls = ConcurrentHashMap.newKeySet();
    private final AtomicBoolean isTickScheduled = new AtomicBoolean();
    private final AtomicReference<Deadline> warmUpEnd = new AtomicReference<>();
    /** The latest failure, unless a call has succeeded since. */
    private volatile Exception lastFailure;
    private volatile boolean hasSucceeded;

    /** {@code token} may be null. */
    Transport(List<Proxy> proxies, Supplier<String> token, Duration ttl, Events events) {
        this.proxies = proxies;
        this.token = token;
        this.events = events;
        this.attemptTimeout = Duration.ofMillis(Math.min(ttl.toMillis() / 6, 2_000));
    }

    /** Returns the current bearer token, or null. */
    String token() {
        return token == null ? null : token.get();
    }

    /** Until when silence is no sign of an outage. The period starts with the first use, and ends with an answer. */
    Deadline warmUpEnd() {
        if (hasSucceeded) {
            return Deadline.now();
        }
        warmUpEnd.compareAndSet(null, Deadline.after(WARM_UP));
        return warmUpEnd.get();
    }

    void onCallStart(Call call) {
        calls.add(call);
        scheduleTick();
    }

    void onCallEnd(Call call) {
        calls.remove(call);
    }

    void onSuccess(int proxyIndex) {
        preferred = proxyIndex;
        lastFailure = null;
        hasSucceeded = true;
        leaderCheck.flush();
    }

    void onRetry(Method method, Proxy proxy, LockstepException failure) {
        lastFailure = failure;
        if (failure.getCause() instanceof SocketTimeoutException) {
            leaderCheck.start(proxy, events.onTimeout(method.path, failure));
        } else {
            events.onRetry(method.path, failure);
        }
    }

    /** Checks the proxy of a new client, whose first call may be a long poll that is not overdue for 10 s. */
    void onUnready(Proxy proxy) {
        if (!hasSucceeded) {
            leaderCheck.start(proxy, null);
        }
    }

    /** Whether a rejected token is worth a retry: its file has worked before, and is read again for each request. */
    boolean mayTokenBeRotating() {
        return hasSucceeded && token instanceof TokenFile;
    }

    /** Whether a rejected handshake is worth a retry: the TLS files have worked before, and are read again for it. */
    boolean mayTlsBeRotating(Proxy proxy) {
        return hasSucceeded && proxy.hasTlsFiles;
    }

    UnavailableException unavailable() {
        Exception failure = lastFailure;
        String why = failure == null ? "" : "; the last failure was at " + failure.getMessage();
        return new UnavailableException(
            "no answer in time from " + proxies.stream().map(proxy -> proxy.url).toList() + why, failure);
    }

    void close() {
        if (!cleanups.awaitAll()) {
            Log.add(Level.WARNING, "closed with unconfirmed releases; those locks expire with their TTL");
        }
        isClosed = true;
        proxies.forEach(proxy -> proxy.pool.close());
    }

    private void scheduleTick() {
        if (isTickScheduled.compareAndSet(false, true)) {
            Background.at(Deadline.after(TICK), this::onTick);
        }
    }

    private void onTick() {
        isTickScheduled.set(false);
        if (!calls.isEmpty() || proxies.stream().anyMatch(proxy -> proxy.pool.needsTicks())) {
            scheduleTick();
        }
        calls.forEach(Call::onTick);
        proxies.forEach(proxy -> proxy.pool.onTick());
    }
}
