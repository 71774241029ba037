package lockstep;

import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;

/**
 * Opens a few more sessions in a namespace while its windows stay full. No caller waits for them, or sees them fail.
 *
 * <p>Each takes acquires for one term, and its successor is opened before it closes. The client thus notices a full quota,
 * and hands it back for the first sessions of other clients.
 */
final class ExtraSessions {
    /** Tests shorten it. */
    static volatile Duration term = Duration.ofSeconds(10);
    private static final Duration PAUSE = Duration.ofSeconds(60);
    /** A session that has taken no acquire for this long needs no successor. */
    private static final Duration UNUSED = Duration.ofSeconds(1);
    /** The sessions of a namespace that take acquires, including the regular ones. */
    private static final int ACTIVE_MAX = 4;
    /** The extra sessions of a namespace, including those that long holds keep open after their term. */
    private static final int TOTAL_MAX = 6;

    private final LockstepClient client;

    // Guarded by this mutex, which is taken before that of the client's sessions.
    private final Mutex mutex = new Mutex();
    /** The sessions that are in their term, and the timers that end it. */
    private final Map<Session, Future<?>> timers = new HashMap<>();
    private Deadline pauseEnd = Deadline.now();

    ExtraSessions(LockstepClient client) {
        this.client = client;
    }

    void onCongestion(String namespace) {
        mutex.run(() -> {
            if (client.sessions.in(namespace).stream().allMatch(session -> session.opened.isDone())) {
                open(namespace);
            }
        });
    }

    /** The cluster has refused an open of this client. */
    void onRefusal() {
        mutex.run(() -> {
            pauseEnd = Deadline.after(PAUSE);
            for (Session session : List.copyOf(timers.keySet())) {
                endTerm(session);
                session.retire();
            }
        });
    }

    /** Returns whether the session was in its term. */
    boolean endTerm(Session session) {
        Future<?> timer = mutex.get(() -> timers.remove(session));
        if (timer != null) {
            timer.cancel(false);
            session.stopClaims();
        }
        return timer != null;
    }

    /** Opens a session if the limits allow it. The result completes when nothing is left to wait for. */
    private CompletableFuture<Void> open(String namespace) {
        List<Session> sessions = client.sessions.in(namespace);
        boolean isAllowed = pauseEnd.hasPassed() && sessions.stream().filter(Session::takesClaims).count() < ACTIVE_MAX
            && sessions.stream().filter(session -> session.kind == Session.Kind.EXTRA).count() < TOTAL_MAX;
        Session session = isAllowed ? client.sessions.openExtra(namespace) : null;
        if (session == null) {
            return CompletableFuture.completedFuture(null);
        }
        timers.put(session, Background.at(Deadline.after(term), () -> Background.POOL.execute(() -> replace(session))));
        return session.opened;
    }

    private void replace(Session session) {
        mutex.run(() -> {
            if (endTerm(session) && session.hasClaimedWithin(UNUSED)) {
                open(session.namespace).thenRunAsync(session::retire, Background.POOL);
            } else {
                session.retire();
            }
        });
    }
}
