package lockstep;

import com.google.gson.JsonObject;
import java.io.IOException;
import java.lang.System.Logger.Level;
import java.net.ConnectException;
import java.net.http.HttpClient;
import java.net.http.HttpTimeoutException;
import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeUnit;
import java.util.function.BooleanSupplier;

/**
 * A request that is repeated, on each proxy in turn, until it is answered. Every method of the API is safe to repeat.
 *
 * <p>The call ends with an {@link UnavailableException} at its limit, or once it is obsolete. One thread uses it.
 */
final class Call implements AutoCloseable {
    /** How often a waiting call checks whether it is obsolete, and whether its proxy is frozen. */
    private static final Duration CHECK_INTERVAL = Duration.ofMillis(200);
    /** The longest silence of a proxy during a long poll or a watch, which is 10 s, with a margin. */
    private static final Duration SILENCE_MAX = Duration.ofSeconds(12);
    private static final Duration WAIT_MAX = Duration.ofHours(24);
    private static final int TIMEOUT_GROWTH_MAX = 20;

    private final Transport transport;
    private final String method;
    private final JsonObject body = new JsonObject();
    private final Deadline limit;
    private final BooleanSupplier isObsolete;
    private HttpClient http;
    private Deadline waitUntil;
    private boolean isPersistent;

    private int proxyIndex;
    private int failures;
    private int timeouts;
    private int rejections;
    private Exchange exchange;

    Call(Transport transport, String method, Deadline limit, BooleanSupplier isObsolete) {
        this.transport = transport;
        this.method = method;
        this.limit = limit;
        this.isObsolete = isObsolete;
        this.http = transport.requests;
        this.proxyIndex = transport.preferred;
    }

    /** Sets a field. The API accepts numbers as strings. */
    Call with(String field, Object value) {
        body.addProperty(field, value.toString());
        return this;
    }

    Call with(String field, JsonObject value) {
        body.add(field, value);
        return this;
    }

    /** Makes each attempt ask for the remaining time in the lock's queue. */
    Call waitingUntil(Deadline time) {
        waitUntil = time;
        return this;
    }

    /** Also retries rejected credentials, which may be in rotation. For calls whose failure costs or orphans a lock. */
    Call persistent() {
        isPersistent = true;
        return this;
    }

    Call over(HttpClient connections) {
        http = connections;
        return this;
    }

    /** Whether an earlier attempt may have been executed. */
    boolean wasRepeated() {
        return failures > 0;
    }

    Reply send() throws InterruptedException {
        try (this) {
            return next();
        }
    }

    /** Sends a release in the background. The result is null if the call was given up. */
    CompletableFuture<Reply> deliver() {
        return transport.track(CompletableFuture.supplyAsync(() -> {
            try {
                return persistent().send();
            } catch (LockstepException | InterruptedException error) {
                Background.LOG.log(Level.DEBUG, "gave up " + method + ": " + error.getMessage());
                return null;
            }
        }, Background.POOL));
    }

    /** Returns the next reply of a stream. After a failure, the request is sent again with its current fields. */
    Reply next() throws InterruptedException {
        while (true) {
            Proxy proxy = transport.proxies.get(proxyIndex);
            try {
                Reply reply = receive(proxy);
                rejections = 0;
                if (!reply.isError()) {
                    timeouts = 0;
                    transport.onSuccess(proxyIndex);
                    return reply;
                }
                if (!shouldRetry(reply)) {
                    throw reply.error(proxy);
                }
                long delayMs = reply.body().has("retry_after_ms") ? reply.number("retry_after_ms") : 0;
                failOver(new IOException(proxy.url + ": " + reply.error(proxy).getMessage()), delayMs);
            } catch (IOException error) {
                String diagnosis = Tls.diagnose(error);
                rejections = diagnosis == null ? 0 : rejections + 1;
                if (rejections >= transport.proxies.size() && !isPersistent) {
                    throw new LockstepException(
                        "TLS", proxy.url + " " + diagnosis + " (" + error.getMessage() + ")", error);
                }
                String why = error instanceof ConnectException ? "cannot connect" : error.getMessage();
                failOver(new IOException(proxy.url + ": " + why, error), 0);
            }
        }
    }

    @Override
    public void close() {
        if (exchange != null) {
            exchange.close();
            exchange = null;
        }
    }

    private boolean shouldRetry(Reply reply) {
        return switch (reply.status()) {
            case 401 -> isPersistent || transport.mayBeRotating();
            case 403 -> isPersistent;
            default -> reply.isRetryable();
        };
    }

    private Reply receive(Proxy proxy) throws IOException, InterruptedException {
        checkWanted();
        boolean isLongPoll = exchange != null || waitUntil != null && !waitUntil.hasPassed();
        if (exchange == null) {
            if (waitUntil != null) {
                with("wait_ms", waitUntil.min(Deadline.after(WAIT_MAX)).remaining().toMillis());
            }
            exchange = new Exchange(http, proxy, transport.request(proxy, method, body.toString()));
        }
        // The timeout grows with each round over the proxies, so that a slow cluster can still answer.
        int growth = Math.min(1 + timeouts / transport.proxies.size(), TIMEOUT_GROWTH_MAX);
        Duration timeout = transport.attemptTimeout.multipliedBy(growth);
        Deadline started = Deadline.now();
        Deadline due = started.plus(isLongPoll ? timeout.plus(SILENCE_MAX) : timeout);
        do {
            Reply reply = exchange.poll(nextCheck(due));
            if (reply != null) {
                return reply;
            }
            checkWanted();
        } while (!due.hasPassed() && !(isLongPoll && isFrozen(proxy, started, timeout)));
        timeouts++;
        throw new HttpTimeoutException("no response");
    }

    /** A long poll is silent even on a healthy proxy, so a probe must tell whether another proxy would do better. */
    private boolean isFrozen(Proxy proxy, Deadline started, Duration timeout) {
        Deadline probeTime = started.max(proxy.lastHeard).plus(timeout);
        if (transport.proxies.size() == 1 || !probeTime.hasPassed()) {
            return false;
        }
        proxy.probe(transport.requests, timeout);
        return probeTime.plus(timeout).plus(CHECK_INTERVAL).hasPassed();
    }

    private void failOver(IOException failure, long delayMs) throws InterruptedException {
        close();
        transport.onRetry(method, failure);
        failures++;
        proxyIndex = (proxyIndex + 1) % transport.proxies.size();
        long backoffMs = Math.min(25L * failures, transport.attemptTimeout.toMillis() / 4);
        long jitteredMs = ThreadLocalRandom.current().nextLong(backoffMs / 2, backoffMs + 1);
        Deadline retry = Deadline.after(Duration.ofMillis(Math.max(delayMs, jitteredMs)));
        while (!retry.hasPassed()) {
            checkWanted();
            TimeUnit.NANOSECONDS.sleep(nextCheck(retry).toNanos());
        }
    }

    private Duration nextCheck(Deadline due) {
        return Deadline.after(CHECK_INTERVAL).min(due).min(limit).remaining();
    }

    private void checkWanted() {
        if (limit.hasPassed() || transport.isClosed || isObsolete.getAsBoolean()) {
            throw transport.unavailable();
        }
    }
}
