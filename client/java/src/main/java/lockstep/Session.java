package lockstep;

import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import java.time.Duration;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;

/**
 * Keeps all of a client's locks in one namespace alive. Its thread opens it, and renews it until it ends.
 *
 * <p>It ends at its local deadline even if the cluster still knows it. The client then opens another one.
 */
final class Session implements Runnable {
    private static final Duration IDLE_TIMEOUT = Duration.ofMinutes(1);
    /** The longest TTL. After that, the session expires about as soon as it could be closed. */
    private static final Duration CLOSE_TIMEOUT = Duration.ofMinutes(1);

    /** An acquire, with the session's change counter from before it was sent. */
    record Claim(long id, long changes) {}

    private final LockstepClient client;
    private final String namespace;

    // Guarded by this.
    private final Set<Claim> pending = new HashSet<>();
    private final Set<SessionHold> holds = new HashSet<>();
    private String handle;
    private Deadline deadline;
    private Deadline idleDeadline = Deadline.after(IDLE_TIMEOUT);
    private long lastId;
    private long changes;
    private boolean hasEnded;
    private LockstepException openFailure;

    Session(LockstepClient client, String namespace) {
        this.client = client;
        this.namespace = namespace;
    }

    /** Whether the session can serve no further acquire. */
    synchronized boolean isOver() {
        if (!pending.isEmpty() || !holds.isEmpty()) {
            idleDeadline = Deadline.after(IDLE_TIMEOUT);
        }
        hasEnded |= idleDeadline.hasPassed() || deadline != null && deadline.hasPassed();
        return hasEnded;
    }

    /** Starts an acquire. The caller must pass the result to {@link #hold} or {@link #forget}. */
    synchronized Claim claim() {
        Claim claim = new Claim(++lastId, changes);
        pending.add(claim);
        return claim;
    }

    /** Waits until the session is open, and returns the call that acquires a lock. */
    synchronized Call acquire(Claim claim, Deadline limit) throws InterruptedException {
        while (handle == null && !hasEnded && !limit.hasPassed()) {
            TimeUnit.NANOSECONDS.timedWait(this, limit.remaining().toNanos());
        }
        if (handle == null) {
            throw openFailure == null
                ? client.transport.unavailable()
                : new LockstepException(openFailure.reason(), openFailure.getMessage(), openFailure.getCause());
        }
        return call("acquire", limit).with("request_id", claim.id());
    }

    /** Returns the hold for a grant, or null if the session has ended. */
    synchronized Hold hold(Claim claim, LockRequest request, Reply grant) {
        if (isOver()) {
            return null;
        }
        Deadline maxHoldEnd = grant.body().has("valid_ms") ? grant.validUntil() : Deadline.after(Deadline.FOREVER);
        SessionHold hold = new SessionHold(claim, request, grant, maxHoldEnd);
        pending.remove(claim);
        holds.add(hold);
        return hold;
    }

    /** Ends an acquire that has no hold. Unless it is known to have failed, it is cancelled in the background. */
    synchronized void forget(Claim claim, boolean hasFailed) {
        if (pending.remove(claim) && !hasFailed && handle != null) {
            call("cancel", Deadline.after(Deadline.FOREVER)).with("request_id", claim.id()).deliver();
        }
    }

    /** Reports the holds as lost, and only then lets the cluster release them. */
    synchronized void end(String cause) {
        hasEnded = true;
        notifyAll();
        // Closing counts as a release, so such a session is left to expire.
        boolean isInLockDelay = holds.stream().anyMatch(Hold::isInLockDelay);
        holds.forEach(hold -> hold.lose(cause));
        holds.clear();
        if (handle != null && !isInLockDelay) {
            new Call(client.transport, "close-session", Deadline.after(CLOSE_TIMEOUT), () -> false)
                .with("session", handle).deliver();
        }
        handle = null;
    }

    @Override
    public void run() {
        String cause = "it was not renewed in time";
        try {
            open();
            while (true) {
                keepAlive(awaitRenewal());
            }
        } catch (UnavailableException | InterruptedException error) {
            // The session is over.
        } catch (LockstepException error) {
            cause = "the cluster did not renew it (" + error.reason() + ")";
        } finally {
            end(cause);
            client.onSessionEnd(namespace, this);
        }
    }

    private void open() throws InterruptedException {
        try {
            Reply reply = new Call(client.transport, "open-session", Deadline.after(Deadline.FOREVER), this::isOver)
                .over(client.transport.keepAlives).with("namespace", namespace).with("client_id", client.clientId)
                .with("ttl_ms", client.ttl.toMillis()).send();
            synchronized (this) {
                handle = reply.text("session");
                deadline = reply.validUntil();
                notifyAll();
            }
        } catch (LockstepException error) {
            synchronized (this) {
                openFailure = error instanceof UnavailableException ? null : error;
            }
            throw error;
        }
    }

    /** Waits until a third of the TTL has passed, and returns the call that renews the session. */
    private synchronized Call awaitRenewal() throws InterruptedException {
        Deadline due = deadline.plus(client.ttl.multipliedBy(-2).dividedBy(3));
        while (!hasEnded && !due.hasPassed()) {
            TimeUnit.NANOSECONDS.timedWait(this, due.remaining().toNanos());
        }
        return call("keep-alive", deadline).over(client.transport.keepAlives).persistent();
    }

    private void keepAlive(Call call) throws InterruptedException {
        Reply reply = call.send();
        long counter = reply.number("change_counter");
        List<SessionHold> current;
        synchronized (this) {
            if (isOver()) {
                return;
            }
            deadline = deadline.max(reply.validUntil());
            changes = counter;
            current = List.copyOf(holds);
        }
        // A hold that may have been revoked is not extended until the cluster has confirmed it.
        if (current.stream().anyMatch(hold -> hold.checkedChanges != counter)) {
            check(current, counter);
        }
        for (SessionHold hold : current) {
            if (hold.checkedChanges == counter) {
                hold.extend(reply.validUntil());
            }
            if (hold.isLost() && !hold.isInLockDelay()) {
                hold.release();
            }
        }
    }

    /** Compares holds with the cluster's list. They were granted before this call, so a missing one has ended. */
    private void check(List<SessionHold> current, long counter) throws InterruptedException {
        Map<Long, Boolean> isRequestedById = new HashMap<>();
        try {
            Call call = call("get-session", Deadline.after(client.ttl.dividedBy(3))).persistent();
            for (JsonElement element : call.send().body().getAsJsonArray("claims")) {
                JsonObject claim = element.getAsJsonObject();
                isRequestedById.put(claim.get("request_id").getAsLong(), claim.get("release_requested").getAsBoolean());
            }
        } catch (UnavailableException error) {
            // The next keep-alive is due, and repeats this check.
            return;
        }
        for (SessionHold hold : current) {
            hold.checkedChanges = counter;
            if (!isRequestedById.containsKey(hold.id)) {
                hold.lose("an operator revoked it");
                hold.release();
            } else if (isRequestedById.get(hold.id)) {
                hold.onRevokeRequest();
            }
        }
    }

    /** Returns a call that ends with the session. If that has ended, the call sends nothing. */
    private synchronized Call call(String method, Deadline limit) {
        return new Call(client.transport, method, limit, this::isOver).with("session", handle == null ? "" : handle);
    }

    /** A hold that lasts while its session is renewed. */
    final class SessionHold extends Hold {
        private final long id;
        private final long token;
        /** The change counter up to which this hold's state is known. Only the session's thread updates it. */
        private long checkedChanges;

        private SessionHold(Claim claim, LockRequest request, Reply grant, Deadline maxHoldEnd) {
            super(Session.this.client, request.name(), grant, Session.this.deadline, maxHoldEnd, request.lockDelay());
            this.id = claim.id();
            this.token = grant.number("token");
            this.checkedChanges = claim.changes();
        }

        @Override
        CompletableFuture<Boolean> release() {
            synchronized (Session.this) {
                if (!holds.remove(this)) {
                    return CompletableFuture.completedFuture(true);
                }
                Call call = call("release", Deadline.after(Deadline.FOREVER));
                return call.with("name", name()).with("token", token).with("request_id", id).deliver()
                    .thenApply(reply -> reply == null || reply.flag("released") || call.wasRepeated());
            }
        }
    }
}
