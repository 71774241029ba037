package lockstep;

import com.google.gson.JsonArray;
import com.google.gson.JsonObject;
import java.time.Duration;
import java.util.Optional;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;

/** One acquire, from its first request to its outcome. It starts over if its session or its place in the queue ends. */
final class Acquisition {
    /** How long after a timeout the cluster may still report the outcome. */
    private static final Duration OUTCOME_TIMEOUT = Duration.ofSeconds(2);
    private static final Duration DESCRIBE_TIMEOUT = Duration.ofSeconds(1);
    private static final long REPEAT_DELAY_MS = 20;

    /** One session request or lease key. It returns null if it was not granted, and leaves nothing behind. */
    private interface Attempt<T> {
        T run() throws InterruptedException;
    }

    private final LockstepClient client;
    private final LockRequest request;
    private final Deadline waitUntil;
    private final Deadline limit;
    private boolean isBusy;

    Acquisition(LockstepClient client, LockRequest request, Duration timeout) {
        Arguments.require(!timeout.isNegative(), "a timeout must be zero or positive, got " + timeout);
        this.client = client;
        this.request = request;
        this.waitUntil = Deadline.after(timeout);
        this.limit = waitUntil.plus(timeout.isZero() ? client.requestTimeout : OUTCOME_TIMEOUT);
    }

    Optional<Hold> hold() throws InterruptedException {
        return repeat(this::attemptHold);
    }

    Optional<Lease> lease(Duration ttl) throws InterruptedException {
        Arguments.leaseTtl(ttl);
        return repeat(() -> attemptLease(ttl));
    }

    /** Returns the error for an empty outcome. The caller may lack the permission to see the holder. */
    LockBusyException busy() {
        String state = "is busy";
        try {
            Reply lock = new Call(client.transport, "get-lock", Deadline.after(DESCRIBE_TIMEOUT), client::isClosed)
                .with("name", request.name()).send();
            JsonArray holders = lock.body().getAsJsonArray("holders");
            if (!holders.isEmpty()) {
                JsonObject holder = holders.get(0).getAsJsonObject();
                long others = lock.number("holders_total") - 1;
                state = "is held by " + holder.get("client_id").getAsString() + " as "
                    + holder.get("principal").getAsString() + (others > 0 ? ", and by " + others + " more" : "");
            }
        } catch (LockstepException error) {
            state += "; cannot read its holder (" + error.reason() + ")";
        } catch (InterruptedException error) {
            Thread.currentThread().interrupt();
        }
        return new LockBusyException(request.name() + " " + state);
    }

    private <T> Optional<T> repeat(Attempt<T> attempt) throws InterruptedException {
        if (Thread.interrupted()) {
            throw new InterruptedException();
        }
        while (true) {
            client.checkOpen();
            try {
                T granted = attempt.run();
                if (granted != null || isBusy) {
                    return Optional.ofNullable(granted);
                }
            } catch (UnavailableException error) {
                if (limit.hasPassed()) {
                    throw new UnavailableException(
                        "cannot acquire " + request.name() + ": " + error.getMessage(), error.getCause());
                }
            }
            Thread.sleep(REPEAT_DELAY_MS);
        }
    }

    private Hold attemptHold() throws InterruptedException {
        Session session = client.session(request.name().split("/")[2]);
        Session.Claim claim = session.claim();
        try {
            Reply grant = poll(session.acquire(claim, limit));
            return grant == null ? null : session.hold(claim, request, grant);
        } catch (LockstepException error) {
            if (!error.reason().matches("SESSION_(EXPIRED|UNKNOWN|MOVED)")) {
                throw error;
            }
            session.end("the cluster ended it (" + error.reason() + ")");
            return null;
        } finally {
            session.forget(claim, isBusy);
        }
    }

    private Lease attemptLease(Duration ttl) throws InterruptedException {
        String key = UUID.randomUUID().toString();
        // Closing the client ends this wait, and must then deliver its release.
        CompletableFuture<Void> settled = client.transport.track(new CompletableFuture<>());
        Lease lease = null;
        try {
            Reply grant = poll(new Call(client.transport, "acquire-lease", limit, client::isClosed)
                .with("key", key).with("ttl_ms", ttl.toMillis()).with("owner", client.clientId));
            if (grant != null && !grant.validUntil().hasPassed()) {
                lease = new Lease(client, request.name(), key, grant, request.lockDelay());
            }
            return lease;
        } finally {
            if (lease == null && !isBusy) {
                Lease.release(client, request.name(), key, ttl);
            }
            settled.complete(null);
        }
    }

    /** Repeats a request while it is queued. Returns its grant, or null if it has ended without one. */
    private Reply poll(Call call) throws InterruptedException {
        request.addFields(call).waitingUntil(waitUntil);
        try {
            Reply reply = call.send();
            while (reply.text("outcome").equals("OUTCOME_QUEUED")) {
                Thread.sleep(REPEAT_DELAY_MS);
                reply = call.send();
            }
            // The cluster ends a wait after 24 h, which a longer timeout must survive.
            isBusy = reply.text("outcome").equals("OUTCOME_TIMED_OUT")
                && waitUntil.remaining().compareTo(OUTCOME_TIMEOUT) < 0;
            return reply.text("outcome").equals("OUTCOME_GRANTED") ? reply.grant() : null;
        } catch (LockstepException error) {
            if (error.reason().matches("LOST|STALE_REQUEST")) {
                return null;
            }
            throw error;
        }
    }
}
