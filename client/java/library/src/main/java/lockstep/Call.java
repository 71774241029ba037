package lockstep;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import com.google.gson.JsonPrimitive;
import java.io.IOException;
import java.net.SocketTimeoutException;
import java.time.Duration;
import java.util.Base64;
import java.util.Objects;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.locks.LockSupport;
import java.util.function.BooleanSupplier;
import java.util.function.Consumer;
import java.util.function.LongSupplier;
import java.util.function.Supplier;

/**
 * A request that is repeated, on each proxy in turn, until it is answered. Every method of the API is safe to repeat.
 *
 * <p>The call ends with an {@link UnavailableException} at its limit, or once it is obsolete. One thread uses it at a
 * time, apart from {@link #onTick} and the encoding of its body for a batch.
 */
final class Call implements AutoCloseable {
    /** The longest silence of a proxy during a long poll or a watch, which is 10 s, with a margin. */
    private static final Duration SILENCE_MAX = Duration.ofSeconds(12);
    private static final Duration WAIT_MAX = Duration.ofHours(24);
    private static final int TIMEOUT_GROWTH_MAX = 20;

    /** A read in progress. */
    private record Read(Proxy proxy, Exchange exchange, Deadline started, Duration timeout, boolean isLongPoll) {}

    private final Transport transport;
    private final Method method;
    private final JsonObject body = new JsonObject();
    private final Deadline limit;
    private final BooleanSupplier isObsolete;
    private Deadline waitUntil;
    private boolean isPersistent;
    private boolean isOptional;
    private Outage outage = Outage.unlimited();
    private Consumer<LockstepException> onOverQuota = refusal -> {};
    /** Null once the first attempt has begun. */
    private Batcher batcher;
    /** Both are null unless the call is a session's acquire. */
    private Window.Place place;
    private LongSupplier requestId;

    private int proxyIndex;
    private int failures;
    private int timeouts;
    private int rejections;
    private boolean wasSent;
    private boolean mayHaveExecuted;
    /** Null unless a quota refused the latest attempt that has ended. */
    private LockstepException overQuota;
    /** When the current attempt began to wait for a connection, or when its backoff ends. */
    private Deadline attemptStart = Deadline.now();
    /** Null unless the batcher knows of the current attempt. */
    private Batcher.Ticket ticket;
    private Exchange exchange;
    private volatile Read read;
    /** The thread that is in {@link #poll}, or null. */
    private volatile Thread poller;

    Call(Transport transport, Method method, Deadline limit, BooleanSupplier isObsolete) {
        this.transport = transport;
        this.method = method;
        this.limit = limit;
        this.isObsolete = isObsolete;
        this.proxyIndex = transport.preferred;
    }

    /** Sets a field. The API accepts numbers as strings. */
    Call with(String field, Object value) {
        body.add(field, value instanceof JsonElement json ? json : new JsonPrimitive(value.toString()));
        return this;
    }

    Call withValue(String value) {
        return with("value", Base64.getEncoder().encodeToString(value.getBytes(UTF_8)));
    }

    /** Makes each attempt ask for the remaining time in the lock's queue. */
    Call waitingUntil(Deadline time) {
        waitUntil = time;
        return this;
    }

    /** Sends nothing before the place is admitted, and reads the request id only when it sends. */
    Call through(Window.Place windowPlace, LongSupplier id) {
        place = windowPlace;
        requestId = id;
        return this;
    }

    /** Lets the first attempt share a request with other calls. The call needs a {@code request_id} or a place. */
    Call batchedBy(Batcher shared) {
        batcher = shared;
        return this;
    }

    /** Also retries rejected credentials, which may be in rotation. For calls whose failure costs or orphans a lock. */
    Call persistent() {
        isPersistent = true;
        return this;
    }

    /** Retries only an outage. Any other error, even a balancer's, ends the call and does not count against the proxy. */
    Call optional() {
        isOptional = true;
        return this;
    }

    /** Reports each answer, and each failure that is retried. */
    Call reportingTo(Outage observer) {
        outage = observer;
        return this;
    }

    /** Reports each refusal by a quota or a full cell before its retry. The observer can throw to end the call. */
    Call onOverQuota(Consumer<LockstepException> observer) {
        onOverQuota = observer;
        return this;
    }

    boolean wasSent() {
        return wasSent;
    }

    /** Whether an attempt that failed may have been executed. */
    boolean mayHaveExecuted() {
        return mayHaveExecuted;
    }

    /** Returns the result, or a stream's next message. After a failure, it sends the current fields again. */
    Reply send() throws InterruptedException {
        attemptStart = attemptStart.max(Deadline.now());
        return poll(Deadline.never());
    }

    /** Like {@link #send}, but returns null at {@code pause}. Any thread can then continue the same attempt. */
    Reply poll(Deadline pause) throws InterruptedException {
        poller = Thread.currentThread();
        transport.onCallStart(this);
        try {
            Reply result = null;
            while (result == null && !pause.hasPassed()) {
                checkWanted();
                if (attemptStart.hasPassed()) {
                    result = attempt(transport.proxies.get(proxyIndex), pause.min(limit));
                } else {
                    LockSupport.parkNanos(attemptStart.min(pause).min(limit).remaining().toNanos());
                }
            }
            return result;
        } catch (InterruptedException | RuntimeException error) {
            mayHaveExecuted |= leaveBatcher() || exchange != null;
            leaveSilentProxy();
            close();
            throw error;
        } finally {
            transport.onCallEnd(this);
            poller = null;
        }
    }

    /** Ends a wait that is no longer wanted, or a read whose proxy is frozen. Runs on the timer's thread. */
    void onTick() {
        Read current = read;
        if (current == null) {
            if (!isWanted()) {
                LockSupport.unpark(poller);
            }
            return;
        }
        if (!isWanted() || current.isLongPoll() && current.proxy().isFrozenSince(current.started())) {
            current.exchange().abort();
        } else if (current.isLongPoll() && current.proxy().isUnready()) {
            transport.onUnready(current.proxy());
        }
    }

    @Override
    public void close() {
        leaveBatcher();
        read = null;
        if (exchange != null) {
            exchange.close();
            exchange = null;
        }
    }

    /** Calls whose limit is shorter than an attempt would otherwise keep trying the same frozen proxy. */
    private void leaveSilentProxy() {
        boolean wasAttempted = attemptStart.isBefore(limit);
        boolean isSilent = transport.proxies.get(proxyIndex).isSilentSince(attemptStart);
        if (limit.hasPassed() && wasAttempted && isSilent && transport.preferred == proxyIndex) {
            transport.preferred = (proxyIndex + 1) % transport.proxies.size();
        }
    }

    /** Returns null at the pause, or after a failure that is worth a retry. */
    private Reply attempt(Proxy proxy, Deadline pause) throws InterruptedException {
        if (batcher != null) {
            ticket = place == null ? batcher.join(body.get("request_id").getAsLong(), this::encode) : batcher.join(place, this::encode);
            batcher = null;
        }
        if (ticket != null && !ticket.isAlone()) {
            return awaitBatch(pause);
        }
        if (place != null && !Parking.await(place.admitted, () -> whileWanted(pause))) {
            return null;
        }
        try {
            if (exchange == null && !start(proxy, pause)) {
                return null;
            }
            Reply reply = receive(proxy, pause);
            if (reply == null) {
                return null;
            }
            if (!method.isAnsweredBy(reply)) {
                onErrorReply(proxy, exchange.connection, reply);
                return null;
            }
            if (method != Method.WATCH || !exchange.isStream()) {
                close();
            }
            onSuccess();
            return reply;
        } catch (IOException error) {
            // An interrupt or an abort shows as a closed connection, which is not the proxy's fault.
            checkWanted();
            onConnectionFailure(proxy, error);
            return null;
        }
    }

    /** Like {@link #attempt}. It also returns null if the call must continue alone. */
    private Reply awaitBatch(Deadline pause) throws InterruptedException {
        Batcher.Result result = ticket.await(() -> whileWanted(pause));
        if (result == null) {
            return null;
        }
        boolean wasInBatch = leaveBatcher();
        if (result instanceof Batcher.Returned returned) {
            mayHaveExecuted |= returned.mayHaveExecuted();
            attemptStart = Deadline.after(Duration.ofMillis(returned.delayMs()));
        } else if (result instanceof Batcher.Failed failed) {
            mayHaveExecuted |= wasInBatch;
            checkWanted();
            proxyIndex = failed.proxyIndex();
            onConnectionFailure(transport.proxies.get(proxyIndex), failed.error());
        } else if (result instanceof Batcher.Answered answered) {
            proxyIndex = answered.proxyIndex();
            Reply reply = answered.reply();
            if (!method.isAnsweredBy(reply)) {
                onErrorReply(transport.proxies.get(proxyIndex), answered.connection(), reply);
                return null;
            }
            onSuccess();
            attemptStart = Deadline.now();
            // A batch waits for no lock, so a waiter continues alone at once.
            return reply.has("outcome") && reply.text("outcome").equals("OUTCOME_QUEUED") ? null : reply;
        }
        return null;
    }

    /** Returns whether the current attempt was sent in a batch. */
    private boolean leaveBatcher() {
        boolean wasInBatch = ticket != null && ticket.leave();
        ticket = null;
        wasSent |= wasInBatch;
        return wasInBatch;
    }

    private void onSuccess() {
        if (place != null) {
            place.onAnswer();
        }
        timeouts = 0;
        rejections = 0;
        overQuota = null;
        outage.end();
        transport.onSuccess(proxyIndex);
    }

    /** Sends the request. Returns false if it has no connection at the pause. */
    private boolean start(Proxy proxy, Deadline pause) throws IOException, InterruptedException {
        // A queue that moves is no reason to leave this proxy.
        Supplier<Deadline> due = () -> attemptStart.max(proxy.pool.lastProgress()).plus(timeout());
        Supplier<Deadline> until = () -> whileWanted(due.get().min(pause));
        String name = body.has("name") ? body.get("name").getAsString() : "";
        Connection connection = proxy.pool.take(method.priority, name, until);
        if (connection == null) {
            if (due.get().hasPassed()) {
                throw new IOException("no connection yet");
            }
            return false;
        }
        exchange = new Exchange(proxy.pool, connection);
        wasSent = true;
        exchange.send(proxy.post(method.path, transport.token(), encode()));
        beginRead(proxy, waitUntil == null ? Duration.ZERO : waitUntil.min(Deadline.after(SILENCE_MAX)).remaining());
        if (read.isLongPoll()) {
            leaveBatcher();
            if (place != null) {
                place.onLongPoll();
            }
        }
        return true;
    }

    private String encode() {
        if (requestId != null) {
            with("request_id", requestId.getAsLong());
        }
        if (waitUntil != null) {
            with("wait_ms", waitUntil.min(Deadline.after(WAIT_MAX)).remaining().toMillis());
        }
        return body.toString();
    }

    private void beginRead(Proxy proxy, Duration expectedSilence) {
        read = new Read(proxy, exchange, Deadline.now(), expectedSilence.plus(timeout()), !expectedSilence.isZero());
    }

    private Reply receive(Proxy proxy, Deadline pause) throws IOException {
        if (read == null) {
            beginRead(proxy, SILENCE_MAX);
        }
        Deadline due = read.started().plus(read.timeout());
        Reply reply = exchange.poll(due.min(pause), read.timeout());
        if (reply != null) {
            read = null;
            proxy.onReply();
        } else if (due.isBefore(pause)) {
            mayHaveExecuted = true;
            if (method == Method.ACQUIRE_LEASE) {
                // Hanging up keeps the proxy from confirming a lease for a caller that no longer waits.
                proxy.recovery.onBroken(takeExchange());
            } else {
                proxy.recovery.onSilence(takeExchange());
            }
            throw new SocketTimeoutException("no response");
        }
        return reply;
    }

    private Exchange takeExchange() {
        Exchange taken = exchange;
        read = null;
        exchange = null;
        return taken;
    }

    /** Grows with each round over the proxies, so that a slow cluster can still answer. */
    private Duration timeout() {
        int growth = Math.min(1 + timeouts / transport.proxies.size(), TIMEOUT_GROWTH_MAX);
        return Duration.ofNanos(transport.attemptTimeout.toNanos() * growth);
    }

    private void onErrorReply(Proxy proxy, Connection connection, Reply reply) {
        LockstepException error = reply.error();
        if (isOptional && (!reply.isRetryable() || reply.status() == 501)) {
            close();
            // The next call must not return to a proxy that this one found dead.
            transport.preferred = proxyIndex;
            throw error;
        }
        // The cluster may have denied a replaced certificate, which the open connections still present.
        boolean wasOutdated = error.hasReason(Reason.UNAUTHENTICATED) && proxy.pool.retireOutdated(connection);
        if (exchange != null && reply.hasReason(Reason.WRONG_CLUSTER)) {
            proxy.recovery.onWrongCluster(takeExchange());
        } else if (exchange != null && reply.suggestsAnotherProxy()) {
            proxy.recovery.onUnavailable(takeExchange());
        }
        close();
        if (reply.isProxyError() && !wasOutdated && !reply.demandsTls() && !shouldRetry(reply)) {
            throw error;
        }
        String advice = "rejected a plaintext request; to enable TLS, set LOCKSTEP_TLS_CA to the cluster's ca.crt";
        checkTls(proxy, reply.demandsTls() && !proxy.isEncrypted() ? advice : null, null);
        mayHaveExecuted |= reply.mayHaveExecuted();
        long delayMs = reply.retryAfterMs();
        failOver(proxy, new LockstepException(error.reason(), proxy.url + ": " + error.getMessage(), null), delayMs);
    }

    private boolean shouldRetry(Reply reply) {
        return switch (reply.status()) {
            case 401 -> isPersistent || transport.mayTokenBeRotating();
            case 403 -> isPersistent;
            default -> reply.isRetryable();
        };
    }

    private void onConnectionFailure(Proxy proxy, IOException error) {
        leaveBatcher();
        // A refusal is prompt, so a long poll that broke later, but was not yet overdue, had been accepted.
        boolean wasWaiting = read != null && read.isLongPoll() && read.started().plus(timeout()).hasPassed();
        if (wasWaiting && !(error instanceof SocketTimeoutException)) {
            outage.end();
        }
        String why = Objects.requireNonNullElse(error.getMessage(), "no response");
        if (exchange != null) {
            mayHaveExecuted = true;
            proxy.recovery.onBroken(takeExchange());
            // A node hangs up on HTTP. So does a balancer without backends, which is why this is only a hint.
            if (!proxy.hasReplied()) {
                why += "; " + Proxy.PORT_HINT;
            }
        }
        if (error instanceof SocketTimeoutException) {
            timeouts++;
        }
        String diagnosis = Tls.diagnose(error);
        checkTls(proxy, diagnosis, error);
        if (diagnosis != null) {
            why += "; the proxy " + diagnosis;
        }
        failOver(proxy, new UnavailableException(proxy.url + ": " + why, error), 0);
    }

    /** Fails once every proxy in a row has shown that the TLS settings are wrong. */
    private void checkTls(Proxy proxy, String diagnosis, IOException cause) {
        rejections = diagnosis == null ? 0 : rejections + 1;
        if (rejections >= transport.proxies.size() && !isPersistent && !transport.mayTlsBeRotating(proxy)) {
            String detail = cause == null ? "" : " (" + cause.getMessage() + ")";
            throw new LockstepException(Reason.TLS, proxy.url + " " + diagnosis + detail, cause);
        }
    }

    private void failOver(Proxy proxy, LockstepException failure, long delayMs) {
        overQuota = failure.hasReason(Reason.QUOTA_EXCEEDED) ? failure : null;
        if (overQuota == null) {
            proxyIndex = (proxyIndex + 1) % transport.proxies.size();
        } else {
            // The refusal can last, and must not block the session's other acquires.
            if (place != null) {
                place.leave();
            }
            onOverQuota.accept(failure);
        }
        transport.onRetry(method, proxy, failure);
        outage.onFailure();
        failures++;
        long backoffMs = Math.min(25L * failures, transport.attemptTimeout.toMillis() / 4);
        long jitteredMs = ThreadLocalRandom.current().nextLong(backoffMs / 2, backoffMs + 1);
        attemptStart = Deadline.after(Duration.ofMillis(Math.max(delayMs, jitteredMs)));
    }

    private boolean isWanted() {
        return !limit.hasPassed() && !transport.isClosed && !isObsolete.getAsBoolean();
    }

    private Deadline whileWanted(Deadline until) {
        return isWanted() ? until : Deadline.now();
    }

    private void checkWanted() throws InterruptedException {
        if (Thread.interrupted()) {
            throw new InterruptedException();
        }
        if (!isWanted()) {
            throw overQuota == null ? transport.unavailable() : UnavailableException.overQuota(overQuota);
        }
    }
}
