package lockstep;

import java.util.concurrent.atomic.AtomicLong;

/** An acquire in a session. It gets its request id at its first send, so that the ids arrive nearly in order. */
final class Claim {
    final Session session;
    final LockRequest request;
    /** The session's change counter from before it was sent. */
    final long changes;
    /** Whether the session already had a pending acquire of the same name, unless all are shared. */
    final boolean isContended;
    /** Null until the session is ready for it. */
    volatile Window.Place place;
    /** Whether it has neither a hold nor a cancel. Written under the session's mutex. */
    volatile boolean isPending = true;
    private final AtomicLong id = new AtomicLong();

    Claim(Session session, LockRequest request, long changes, boolean isContended) {
        this.session = session;
        this.request = request;
        this.changes = changes;
        this.isContended = isContended;
    }

    /** Assigns the id if it has none. */
    long id() {
        if (id.get() == 0) {
            id.compareAndSet(0, session.nextId());
        }
        return id.get();
    }

    void leaveWindow() {
        if (place != null) {
            place.leave();
        }
    }
}
