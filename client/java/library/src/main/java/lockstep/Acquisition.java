package lockstep;

import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;

/** One acquire, from its first request to its outcome. It starts over if its session or its place in the queue ends. */
final class Acquisition {
    /** How long after a timeout the cluster may stay silent. */
    private static final Duration STEP_TIMEOUT = Duration.ofMillis(250);
    /** How long after a timeout a cluster that keeps answering may still report the outcome. */
    private static final Duration OUTCOME_TIMEOUT = Duration.ofSeconds(2);
    private static final Duration DESCRIBE_TIMEOUT = Duration.ofSeconds(1);
    private static final long REPEAT_DELAY_MS = 20;

    /** When an acquire leaves the queue, and the range of times at which it gives up on an answer. */
    record Wait(Deadline until, Deadline limitMin, Deadline limitMax) {
        static Wait of(LockstepClient client, Duration timeout) {
            Arguments.require(!timeout.isNegative(), "a timeout must be zero or positive, got " + timeout);
            Deadline until = Deadline.after(timeout);
            if (timeout.isZero()) {
                Deadline limit = until.plus(client.callTimeout);
                return new Wait(until, limit, limit);
            }
            Deadline limitMin = until.plus(STEP_TIMEOUT).max(client.transport.warmUpEnd());
            return new Wait(until, limitMin, until.plus(OUTCOME_TIMEOUT));
        }

        /** The limit for a step that starts now. A short timeout thus suffices for free locks while answers arrive. */
        Deadline nextLimit() {
            return Deadline.after(STEP_TIMEOUT).max(limitMin).min(limitMax);
        }

        /** Whether the time for all steps is over, although the cluster answered one of them just now. */
        boolean hasRunOutSoonAfter(Deadline answer) {
            return limitMax.hasPassed() && limitMax.isBefore(answer.plus(STEP_TIMEOUT));
        }
    }

    private final LockstepClient client;
    private final LockRequest request;
    private final Wait wait;
    private Deadline limit;
    private boolean isBusy;
    /** The rest of the grace period that made the lock busy, or 0. */
    private long graceLeftMs;
    /** Whether a quota still refused the acquire after the end of its wait. */
    private boolean isRefused;
    /** Whether the current attempt may hold or await the lock. */
    private boolean needsCancel;

    Acquisition(LockstepClient client, LockRequest request, Wait wait) {
        this.client = client;
        this.request = request;
        this.wait = wait;
        this.limit = wait.nextLimit();
    }

    Optional<Hold> hold() throws InterruptedException {
        return runMonitored(() -> attemptHold(client.sessions.claim(request), Outage.unlimited()));
    }

    Optional<Hold> holdIn(Session session, Outage outage) throws InterruptedException {
        return run(() -> attemptHold(session.claimAsOwner(request), outage));
    }

    Optional<Lease> lease(Duration ttl) throws InterruptedException {
        Arguments.leaseTtl(ttl);
        return runMonitored(() -> attemptLease(ttl));
    }

    /** Returns the error for an empty outcome. The caller may lack the permission to see the holder. */
    LockBusyException busy() {
        String state = graceLeftMs > 0 ? GraceWarnings.describe(graceLeftMs) : "is busy";
        List<Reply> holders = List.of();
        try {
            Reply lock = new Call(client.transport, Method.GET_LOCK, Deadline.after(DESCRIBE_TIMEOUT), client::isClosed)
                .with("name", request.name()).send();
            holders = lock.objects("holders");
            if (!holders.isEmpty()) {
                long others = lock.number("holders_total") - 1;
                state = "is held by " + holders.get(0).text("client_id") + " as " + holders.get(0).text("principal")
                    + (others > 0 ? ", and by " + others + " more" : "");
            }
        } catch (LockstepException error) {
            state += "; cannot read its holder (" + error.reason() + ")";
        } catch (InterruptedException error) {
            Thread.currentThread().interrupt();
        }
        List<Holder> parsed = holders.stream().map(Holder::parse).toList();
        return new LockBusyException(request.name() + " " + state + ownHoldHint(parsed), parsed);
    }

    /** Checks the holders if they are known, because another process may have released this client's lease. */
    private String ownHoldHint(List<Holder> holders) {
        List<HoldState> own = client.ownHolds.of(request.name());
        List<Long> tokens = holders.stream().map(Holder::token).toList();
        boolean isCurrent = tokens.isEmpty() || own.stream().anyMatch(hold -> tokens.contains(hold.token));
        return isCurrent && request.isBlockedBy(own.size()) ? "; this client holds it, and locks are not reentrant" : "";
    }

    private <T> Optional<T> runMonitored(Background.Blocking<T> attempt) throws InterruptedException {
        Future<?> monitor = client.ownHolds.monitorWait(request);
        try {
            return run(attempt);
        } finally {
            monitor.cancel(false);
        }
    }

    /** An attempt is one session request or lease key. Without a grant, it returns null and leaves nothing behind. */
    private <T> Optional<T> run(Background.Blocking<T> attempt) throws InterruptedException {
        return Optional.ofNullable(client.events.measure(request.name(), () -> repeat(attempt)));
    }

    private <T> T repeat(Background.Blocking<T> attempt) throws InterruptedException {
        if (Thread.interrupted()) {
            throw new InterruptedException();
        }
        while (true) {
            client.checkOpen();
            client.freeLost(request.name(), limit.min(Deadline.after(Cleanups.TIMEOUT)));
            needsCancel = false;
            try {
                T granted = attempt.run();
                if (isBusy && graceLeftMs > 0) {
                    client.graceWarnings.log(request.name(), graceLeftMs);
                }
                if (granted != null || isBusy) {
                    return granted;
                }
            } catch (UnavailableException error) {
                if (isRefused || limit.hasPassed()) {
                    String why = error.getMessage() + ownHoldHint(List.of());
                    throw new UnavailableException("cannot acquire " + request.name() + ": " + why, error.getCause());
                }
            }
            Thread.sleep(REPEAT_DELAY_MS);
        }
    }

    private Hold attemptHold(Claim claim, Outage outage) throws InterruptedException {
        Session session = claim.session;
        try {
            session.awaitReady(limit, this::onOverQuota);
            limit = wait.nextLimit();
            Call call = session.acquireCall(claim, request, limit);
            // A contended acquire that can wait is sent alone. In a batch, it would need a second request.
            if (!claim.isContended || wait.until().hasPassed()) {
                call.batchedBy(session.acquires);
            }
            Reply grant = poll(call.reportingTo(outage));
            return grant == null ? null : session.hold(claim, request, grant);
        } catch (LockstepException error) {
            if (!session.onError(error)) {
                throw error;
            }
            return null;
        } finally {
            session.forget(claim, needsCancel);
        }
    }

    private Lease attemptLease(Duration ttl) throws InterruptedException {
        String key = UUID.randomUUID().toString();
        // Closing the client ends this wait, and must then deliver its release.
        CompletableFuture<Void> settled = client.transport.cleanups.track(new CompletableFuture<>());
        Lease lease = null;
        try {
            Reply grant = poll(new Call(client.transport, Method.ACQUIRE_LEASE, limit, client::isClosed)
                .with("key", key).with("ttl_ms", ttl.toMillis()).with("owner", client.clientId));
            if (grant != null && !grant.validity().deadline().hasPassed()) {
                lease = new Lease(new LeaseState(client, request.name(), key, grant, request.lockDelay()));
            }
            return lease;
        } finally {
            if (lease == null && needsCancel) {
                client.transport.cleanups.deliver(LeaseState.releaseCall(client, request.name(), key, ttl));
            }
            settled.complete(null);
        }
    }

    /** Repeats a request while it is queued. Returns its grant, or null if it has ended without one. */
    private Reply poll(Call call) throws InterruptedException {
        boolean isTry = wait.until().hasPassed();
        request.addFields(call).waitingUntil(wait.until()).onOverQuota(this::onOverQuota);
        try {
            Reply reply = call.send();
            while (reply.text("outcome").equals("OUTCOME_QUEUED")) {
                Thread.sleep(REPEAT_DELAY_MS);
                reply = call.send();
            }
            // The cluster ends a wait after 24 h, which a longer timeout must survive.
            isBusy = reply.text("outcome").equals("OUTCOME_TIMED_OUT")
                && wait.until().remaining().compareTo(OUTCOME_TIMEOUT) < 0;
            graceLeftMs = reply.has("grace_left_ms") ? reply.number("grace_left_ms") : 0;
            return reply.text("outcome").equals("OUTCOME_GRANTED") ? reply.object("grant") : null;
        } catch (LockstepException error) {
            if (error.hasReason(Reason.LOST, Reason.STALE_REQUEST)) {
                return null;
            }
            throw error;
        } finally {
            boolean isRefusedTry = isTry && isRefused && !call.mayHaveExecuted();
            needsCancel = call.wasSent() && !isBusy && !isRefusedTry;
        }
    }

    private void onOverQuota(LockstepException refusal) {
        if (wait.until().hasPassed()) {
            isRefused = true;
            throw UnavailableException.overQuota(refusal);
        }
    }
}
