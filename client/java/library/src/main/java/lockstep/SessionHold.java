package lockstep;

import java.lang.ref.WeakReference;
import java.time.Duration;
import java.util.concurrent.CompletionException;
import java.util.concurrent.atomic.AtomicLong;
import java.util.function.Predicate;

/** A hold that lasts while its session is renewed. */
final class SessionHold extends HoldState {
    static final String ENDED = "an operator revoked it, or it reached its max-hold";
    /** How long work keeps a lost lock, because some programs never close a lost hold. Tests shorten it. */
    static volatile Duration keepMax = Duration.ofSeconds(60);

    final long id;
    final LockRequest request;
    /** The change counter up to which this hold's state is known. Only the session's thread updates it. */
    long checkedChanges;
    private final Claim claim;
    private final Session session;
    private final AtomicLong valueVersion = new AtomicLong();
    private WeakReference<Hold> handle;
    private boolean wasDiscarded;
    private volatile boolean hasWork = true;

    SessionHold(Claim claim, LockRequest request, Reply grant, Validity validity) {
        super(claim.session.client, request.name(), grant, validity,
            grant.has("valid_ms") ? grant.validity() : Validity.unlimited(), request.lockDelay());
        this.id = claim.id();
        this.checkedChanges = claim.changes;
        this.claim = claim;
        this.session = claim.session;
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

    /** Whether the lock must be kept after the client's close or after a loss. Once the answer is no, it stays so. */
    boolean pollWork() {
        return pollWork(hold -> false);
    }

    /** Like {@link #pollWork()}, with a further reason for a no. */
    boolean pollWork(Predicate<HoldState> hasNoWork) {
        boolean mayHaveWork = hasWork && (isLive() || session.mayKeep(this) && hasLapsedWithin(keepMax));
        if (!mayHaveWork || !acquirer.isAlive() || handle.refersTo(null) || hasNoWork.test(this)) {
            endWork();
        }
        return hasWork;
    }

    void endWork() {
        hasWork = false;
    }

    @Override
    void onClosed(Deadline handOver) {
        session.onWorkEnd(this, handOver);
    }

    @Override
    boolean hasWorkBeside() {
        return session.hasWork();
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
        return session.remove(this) ? sendRelease(handOver) : !session.wasEndedByCluster();
    }

    void releaseFromLostSession() {
        if (session.removeLost(this)) {
            sendRelease(Deadline.now());
        }
    }

    private boolean sendRelease(Deadline handOver) {
        Call call = session.lastingCall(Method.RELEASE, Deadline.never()).with("request_id", id).with("name", name())
            .with("token", token).batchedBy(session.releases);
        try {
            Reply reply = session.endClaim(claim, call, handOver).getNow(null);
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
