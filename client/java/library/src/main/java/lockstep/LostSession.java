package lockstep;

import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.function.Predicate;
import java.util.stream.Collectors;

/**
 * Renews a session past its local deadline, while work still runs under its locks. The holds are lost for good, but the
 * cluster may still have them, because sessions do not expire during an outage.
 *
 * <p>Nothing is released until a renewal has succeeded, so work that stops during the outage ends in one expiry. Its
 * mutex is taken before the session's.
 */
final class LostSession {
    private static final Duration WARN_AFTER = Duration.ofSeconds(10);

    private final Session session;
    private volatile boolean isRenewed;
    /** Only the session's thread uses it. */
    private Deadline warningDue = Deadline.after(WARN_AFTER);

    // Guarded by this mutex.
    private final Mutex mutex = new Mutex();
    /** When the lock-delay of each hold without work ends. */
    private final Map<SessionHold, Deadline> releaseTimes = new HashMap<>();

    LostSession(Session session) {
        this.session = session;
    }

    /** Whether the cluster has renewed the session since the loss. */
    boolean isRenewed() {
        return isRenewed;
    }

    /** Runs on the session's thread, until no work remains or the cluster has ended the session. */
    void keep() {
        try {
            Predicate<HoldState> waitsForJvmEnd = new JvmEndCheck();
            session.holds().forEach(hold -> hold.pollWork(waitsForJvmEnd));
            Deadline due = Deadline.now();
            while (sweep()) {
                if (due.hasPassed()) {
                    due = Deadline.after(session.client.ttl.dividedBy(3));
                    renew();
                } else {
                    Thread.sleep(Closing.POLL_INTERVAL.toMillis());
                }
            }
        } catch (InterruptedException error) {
            // The session is over.
        } finally {
            session.holds().forEach(SessionHold::endWork);
            endIfUnused();
        }
    }

    /** Frees a hold whose work has ended. If the cluster is back, it waits for that, because the process may exit next. */
    void onWorkEnd(SessionHold hold, Deadline limit) {
        mutex.run(() -> {
            if (!endIfUnused() && isRenewed) {
                releaseIfDue(hold);
            }
        });
        if (isRenewed) {
            session.client.transport.cleanups.await(limit);
        }
    }

    /** Frees what no work uses. Returns whether work remains. */
    private boolean sweep() {
        return mutex.get(() -> {
            if (endIfUnused()) {
                return false;
            }
            if (isRenewed) {
                session.sendDeferredCancels();
                session.holds().stream().filter(hold -> !hold.pollWork()).forEach(this::releaseIfDue);
            }
            warnIfDue();
            return true;
        });
    }

    private boolean endIfUnused() {
        boolean isUnused = !session.hasHold(SessionHold::pollWork);
        if (isUnused) {
            session.end(HoldState.NOT_RENEWED);
        }
        return isUnused;
    }

    private void releaseIfDue(SessionHold hold) {
        if (releaseTimes.computeIfAbsent(hold, absent -> Deadline.after(hold.request.lockDelay())).hasPassed()) {
            releaseTimes.remove(hold);
            hold.releaseFromLostSession();
        }
    }

    private void warnIfDue() {
        List<SessionHold> kept =
            warningDue.hasPassed() ? session.holds().stream().filter(SessionHold::pollWork).toList() : List.of();
        if (!kept.isEmpty()) {
            warningDue = Deadline.never();
            Log.add(Level.WARNING, "a lost lock is still kept after " + WARN_AFTER.toSeconds() + " s, unless the cluster has "
                + "expired it, because its hold is open: " + HoldState.nameSome(kept) + "; stop the work and close the hold, "
                + "or the lock is freed " + SessionHold.keepMax.toSeconds() + " s after the loss");
        }
    }

    private void renew() throws InterruptedException {
        try {
            long counter = send(Method.KEEP_ALIVE).number("change_counter");
            isRenewed = true;
            if (session.hasHold(hold -> hold.checkedChanges != counter)) {
                check(counter);
            }
        } catch (LockstepException error) {
            // After any other error, the cluster may still have the locks.
            if (session.onError(error)) {
                session.holds().forEach(SessionHold::endWork);
            }
        }
    }

    /** A hold that the cluster has revoked keeps nothing. */
    private void check(long counter) throws InterruptedException {
        Set<Long> ids = send(Method.GET_SESSION).objects("claims").stream()
            .map(claim -> claim.number("request_id")).collect(Collectors.toSet());
        for (SessionHold hold : session.holds()) {
            hold.checkedChanges = counter;
            if (!ids.contains(hold.id)) {
                hold.endWork();
            }
        }
    }

    /** The limit keeps the timeout of an attempt from growing throughout a long outage. */
    private Reply send(Method method) throws InterruptedException {
        Call call = session.lastingCall(method, Deadline.after(session.client.ttl)).persistent();
        Reply reply;
        while ((reply = call.poll(Deadline.after(Closing.POLL_INTERVAL))) == null) {
            sweep();
        }
        return reply;
    }
}
