package lockstep;

import java.lang.System.Logger.Level;
import java.util.HashMap;
import java.util.List;
import java.util.Map;

/** Passes each renewal of a session on to its holds, on the session's thread. */
final class HoldRenewals {
    private final Session session;
    private volatile boolean hasLaggingHold;

    HoldRenewals(Session session) {
        this.session = session;
    }

    /** Whether a hold has missed a renewal, so that it can be lost before the session is. */
    boolean hasLaggingHold() {
        return hasLaggingHold;
    }

    /** {@code counter} is the session's change counter in the keep-alive's reply. */
    void apply(Validity renewal, long counter) throws InterruptedException {
        List<SessionHold> current = session.holds();
        hasLaggingHold = current.stream().anyMatch(hold -> hold.checkedChanges != counter || hold.isLost());
        // A hold that may have been revoked is not extended until the cluster has confirmed it.
        if (current.stream().anyMatch(hold -> hold.checkedChanges != counter)) {
            check(current, counter);
        }
        for (SessionHold hold : current) {
            if (hold.checkedChanges == counter) {
                hold.extend(renewal);
            }
            if (session.kind != Session.Kind.PRIVATE && hold.isLost() && !hold.isInLockDelay() && !hold.pollWork()) {
                hold.release(Deadline.now());
            }
        }
        current.stream().filter(SessionHold::pollDiscarded).forEach(HoldRenewals::warnOfDiscard);
    }

    private static void warnOfDiscard(SessionHold hold) {
        Log.add(Level.WARNING, hold.name() + " was never released, and its Hold was garbage collected; "
            + "it stays locked until the client is closed. Close every Hold, for example with try-with-resources");
    }

    /** Compares holds with the cluster's list. They were granted before this call, so a missing one has ended. */
    private void check(List<SessionHold> current, long counter) throws InterruptedException {
        Map<Long, Boolean> isRequestedById = new HashMap<>();
        try {
            Call call = session.call(Method.GET_SESSION, Deadline.after(session.client.ttl.dividedBy(3))).persistent();
            for (Reply claim : call.send().objects("claims")) {
                isRequestedById.put(claim.number("request_id"), claim.flag("release_requested"));
            }
        } catch (UnavailableException error) {
            // The next keep-alive is due, and repeats this check.
            return;
        }
        for (SessionHold hold : current) {
            hold.checkedChanges = counter;
            if (!isRequestedById.containsKey(hold.id)) {
                hold.lose(SessionHold.ENDED);
                hold.endWork();
                if (session.kind != Session.Kind.PRIVATE) {
                    hold.release(Deadline.now());
                }
            } else if (isRequestedById.get(hold.id)) {
                hold.onReleaseRequest();
            }
        }
    }
}
