package lockstep;

import java.lang.ref.WeakReference;
import java.util.concurrent.CompletionException;
import java.util.concurrent.atomic.AtomicLong;
import java.util.function.Predicate;

/** A hold that lasts while its session is renewed. */
final class SessionHold extends HoldState {
    static final String ENDED = "an operator revoked it, or it reached its max-hold";

    final long id;
    final LockRequest request;
    /** The change counter up to which this hold's state is known. Only the session's thread updates it. */
    long checkedChanges;
    private final Session session;
    private final AtomicLong valueVersion = new AtomicLong();
    private WeakReference<Hold> handle;
    private boolean wasDiscarded;
    /** Written under the mutex of {@link Closing}. */
    private volatile boolean hasWork = true;

    SessionHold(Session.Claim claim, LockRequest request, Reply grant, Validity validity) {
        super(claim.session().client, request.name(), grant, validity,
            grant.has("valid_ms") ? grant.validity() : Validity.unlimited(), request.lockDelay());
        this.id = claim.id();
        this.checkedChanges = claim.changes();
        this.session = claim.session();
        this.request = request;
    }

    /** Creates the application's only handle, before the session's thread can see this hold. */
    Hold newHandle() {
        var hold = new Hold(this);
        handle = new WeakReference<>(hold);
        return hold;
    }

    /** Returns true once, after the handle of a live hold has become garbage. Only the session's thread calls this. */
    boolean pollDiscarded() {
        if (wasDiscarded || !handle.refersTo(null)) {
            return false;
        }
        wasDiscarded = true;
        return isUsable();
    }

    /** Whether a closed client must keep this hold. Once the answer is no, it stays so. */
    boolean pollWork(Predicate<HoldState> hasNoWork) {
        hasWork = hasWork && isLive() && acquirer.isAlive() && !handle.refersTo(null) && !hasNoWork.test(this);
        return hasWork;
    }

    @Override
    boolean hasWorkBeside() {
        return session.hasHold(other -> other.acquirer == acquirer && other.isDismissed() && other.hasWork
            && other.isLive() && !other.handle.refersTo(null));
    }

    @Override
    String session() {
        return session.publicId();
    }

    @Override
    void setValue(String value) throws InterruptedException {
        Arguments.value(value);
        checkUsable();
        try {
            Call call = call(Method.SET_VALUE, Deadline.after(client.callTimeout));
            if (!call.with("version", valueVersion.incrementAndGet()).withValue(value).send().flag("found")) {
                lose(ENDED);
            }
        } catch (LockstepException error) {
            if (!session.onError(error) && isUsable()) {
                throw error;
            }
        }
        checkUsable();
    }

    @Override
    void confirm() throws InterruptedException {
        session.confirm();
        if (!isMaxHoldInDoubt()) {
            return;
        }
        // A keep-alive does not say how much of a max-hold is left, but a repeat of the acquire does.
        try {
            Reply reply = request.addFields(call(Method.ACQUIRE, Deadline.after(client.callTimeout))).send();
            if (reply.text("outcome").equals("OUTCOME_GRANTED")) {
                correctMaxHold(reply.object("grant").validity());
            }
        } catch (LockstepException error) {
            if (!error.hasReason(Reason.LOST, Reason.STALE_REQUEST)) {
                throw error;
            }
            lose(ENDED);
        }
    }

    @Override
    boolean release(Deadline handOver) {
        if (!session.remove(this)) {
            return !session.wasEndedByCluster();
        }
        Call call = call(Method.RELEASE, Deadline.never()).with("name", name()).with("token", token)
            .batchedBy(session.releases);
        try {
            Reply reply = session.endClaim(id, call, handOver).getNow(null);
            return reply == null || reply.flag("released") || call.mayHaveExecuted();
        } catch (CompletionException failure) {
            if (failure.getCause() instanceof LockstepException error) {
                session.onError(error);
            }
            return !session.wasEndedByCluster() || call.mayHaveExecuted();
        }
    }

    private Call call(Method method, Deadline limit) {
        return session.call(method, limit).with("request_id", id);
    }
}
