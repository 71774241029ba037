package lockstep;

import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Objects;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.Consumer;
import java.util.function.Function;
import java.util.function.Predicate;

/**
 * Keeps a client's locks in one namespace alive. Its thread opens it, and renews it until it ends.
 *
 * <p>It ends at its local deadline even if the cluster still knows it. The client then opens another one, as it does
 * when this one is full. If work still runs under its locks, a {@link LostSession} delays its end at the cluster.
 * Mutexes are taken in the order client, session, hold. A renewal takes none of them, so it never queues behind callers.
 */
final class Session implements Runnable {
    private static final Duration IDLE_TIMEOUT = Duration.ofMinutes(1);
    /** Sessions do not expire while the cluster is down, so one that is left open keeps its locks after an outage. */
    private static final Duration CLOSE_TIMEOUT = Duration.ofHours(1);
    /** Below the cluster's limit of 1,024 holds and waits per session. */
    private static final int CLAIMS_MAX = 1_000;

    enum Kind {
        REGULAR,
        /** Serves a single {@link Membership}, which limits its claims and decides on every release. */
        PRIVATE,
        /** One of the {@link ExtraSessions}. */
        EXTRA
    }

    final LockstepClient client;
    final Kind kind;
    /** Completes when the open has succeeded or failed. */
    final CompletableFuture<Void> opened = new CompletableFuture<>();
    final Batcher acquires;
    final Batcher releases;
    final Window window = new Window(this::sendBarrier, this::onCongestion);
    final String namespace;
    private final boolean isPrivate;
    /** The acquires, holds, and unconfirmed releases and cancels. */
    private final AtomicInteger claims = new AtomicInteger();
    /** The claims with a lock-delay that the cluster may still have. */
    private final Set<Claim> delayed = ConcurrentHashMap.newKeySet();
    private final AtomicLong lastId = new AtomicLong();
    private volatile String publicId;
    private volatile boolean wasEndedByCluster;
    private final HoldRenewals holdRenewals = new HoldRenewals(this);
    /** Null unless the session was lost under running work. Written under the mutex. */
    private volatile LostSession loss;
    private final Lifetime lifetime = new Lifetime(Validity.unlimited());
    /** Only added to under the mutex, and not once the session is over. */
    private final Set<SessionHold> holds = ConcurrentHashMap.newKeySet();
    /** Null before the open, and once the cluster need not keep the session. */
    private volatile String handle;
    private volatile Deadline idleDeadline = Deadline.after(IDLE_TIMEOUT);
    /** Null before the first claim. */
    private volatile Deadline lastClaim;
    private volatile boolean hasStoppedClaims;
    private volatile boolean isRetired;
    private volatile long changes;
    private volatile LockstepException openFailure;
    /** The open needed a missing class or method, as with an unsupported Gson. Another session would fail too. */
    private volatile LinkageError linkageFailure;
    /** The latest refusal of the open by a quota. */
    private volatile LockstepException openRefusal;
    /** Opens at the next change that {@link #awaitReady} may be waiting for. */
    private final AtomicReference<CountDownLatch> nextChange = new AtomicReference<>(new CountDownLatch(1));
    /** Ends the wait for the next renewal. */
    private final Semaphore wakeUp = new Semaphore(0);

    // Guarded by this mutex.
    private final Mutex mutex = new Mutex();
    private final PendingClaims pending = new PendingClaims();
    /** The acquires that were abandoned after the session was over. */
    private final List<Claim> deferredCancels = new ArrayList<>();

    Session(LockstepClient client, String namespace, Kind kind) {
        this.client = client;
        var firstAttempts = new AtomicInteger();
        this.acquires = new Batcher(client.transport, Method.ACQUIRE, firstAttempts);
        this.releases = new Batcher(client.transport, Method.RELEASE, firstAttempts);
        this.namespace = namespace;
        this.kind = kind;
        this.isPrivate = kind == Kind.PRIVATE;
    }

    String publicId() {
        return publicId;
    }

    /** Whether the session can serve no further call. */
    boolean isOver() {
        return lifetime.hasEnded();
    }

    /** Like {@link #isOver}, but first ends an idle session. A session whose mutex is taken is in use. */
    private boolean pollOver() {
        if (mutex.tryLock()) {
            try {
                if (!pending.isEmpty() || !holds.isEmpty()) {
                    idleDeadline = Deadline.after(IDLE_TIMEOUT);
                } else if (idleDeadline.hasPassed()) {
                    lifetime.end();
                }
            } finally {
                mutex.unlock();
            }
        }
        return isOver();
    }

    /** Whether it serves the client's new acquires, at least when it is open and has room. */
    boolean takesClaims() {
        return !isPrivate && !hasStoppedClaims && !isOver();
    }

    boolean hasRoom() {
        return takesClaims() && claims.get() < CLAIMS_MAX && (kind != Kind.EXTRA || handle != null);
    }

    boolean hasClaimedWithin(Duration time) {
        return lastClaim != null && !lastClaim.plus(time).hasPassed();
    }

    void stopClaims() {
        hasStoppedClaims = true;
    }

    /** Closes the session as soon as it has no claim. It must have stopped taking them. */
    void retire() {
        isRetired = true;
        mutex.run(() -> {
            if (claims.get() == 0) {
                end(HoldState.NOT_RENEWED);
            }
        });
    }

    private void onCongestion() {
        if (!isPrivate) {
            client.extraSessions.onCongestion(namespace);
        }
    }

    /** Starts an acquire, or returns null unless the session {@link #hasRoom}. Pass it to {@link #forget}. */
    Claim claim(LockRequest request) {
        return mutex.get(() -> hasRoom() ? nextClaim(request) : null);
    }

    /** Like {@link #claim}, for the owner of a private session. Throws if the session is over. */
    Claim claimAsOwner(LockRequest request) {
        return mutex.get(() -> {
            if (isOver()) {
                throw openFailure == null ? new LockLostException(request.name(), "its session ended") : openFailure;
            }
            return nextClaim(request);
        });
    }

    private Claim nextClaim(LockRequest request) {
        claims.incrementAndGet();
        lastClaim = Deadline.now();
        var claim = new Claim(this, request, changes, pending.contendWith(request));
        pending.add(claim);
        return claim;
    }

    long nextId() {
        return lastId.incrementAndGet();
    }

    /** Returns whether the claim was still pending. */
    private boolean endPending(Claim claim) {
        idleDeadline = Deadline.after(IDLE_TIMEOUT);
        return pending.remove(claim);
    }

    /**
     * Waits until the session is open and not in doubt, or has ended. Throws at the limit. Meanwhile, it reports
     * new refusals of the open as {@link Call#onOverQuota} does.
     */
    void awaitReady(Deadline limit, Consumer<LockstepException> onOverQuota) throws InterruptedException {
        confirm();
        CountDownLatch change = nextChange.get();
        while ((handle == null || lifetime.validity().isInDoubt()) && !isOver() && !client.isClosed()) {
            if (limit.hasPassed()) {
                boolean isRefused = handle == null && openRefusal != null;
                throw isRefused ? UnavailableException.overQuota(openRefusal) : client.transport.unavailable();
            }
            LockstepException earlier = openRefusal;
            change.await(limit.remaining().toNanos(), TimeUnit.NANOSECONDS);
            change = nextChange.get();
            if (handle == null && openRefusal != earlier) {
                onOverQuota.accept(openRefusal);
            }
        }
        if (linkageFailure != null) {
            throw linkageFailure;
        }
        if (openFailure != null) {
            throw new LockstepException(openFailure.reason(), openFailure.getMessage(), openFailure.getCause());
        }
    }

    private void announceChange() {
        nextChange.getAndSet(new CountDownLatch(1)).countDown();
    }

    /** Returns the hold for a grant, or null if the session has ended or the client is closed. */
    Hold hold(Claim claim, LockRequest request, Reply grant) {
        return mutex.get(() -> {
            if (refusesGrants()) {
                return null;
            }
            Validity validity = lifetime.validity();
            var hold = new SessionHold(claim, request, grant, validity);
            Hold result = hold.newHandle();
            endPending(claim);
            holds.add(hold);
            // A renewal since the first read may have missed this hold.
            if (lifetime.validity() != validity) {
                hold.extend(lifetime.validity());
            }
            return result;
        });
    }

    /** Ends an acquire, unless it has a hold. If it may hold or await the lock, it is cancelled in the background. */
    void forget(Claim claim, boolean needsCancel) {
        if (!claim.isPending || !mutex.get(() -> endPending(claim))) {
            claim.leaveWindow();
        } else if (needsCancel) {
            cancel(claim);
        } else {
            delayed.remove(claim);
            onClaimEnd(claim);
        }
    }

    private void cancel(Claim claim) {
        mutex.run(() -> {
            if (isOver()) {
                deferredCancels.add(claim);
            } else {
                sendCancel(claim);
            }
        });
    }

    void sendDeferredCancels() {
        mutex.run(() -> {
            deferredCancels.forEach(this::sendCancel);
            deferredCancels.clear();
        });
    }

    private void sendCancel(Claim claim) {
        endClaim(claim, lastingCall(Method.CANCEL, Deadline.never()).with("request_id", claim.id()), Deadline.now());
    }

    /** Cancels an unused id, which changes no lock. */
    private CompletableFuture<Reply> sendBarrier() {
        return client.transport.cleanups.deliver(call(Method.CANCEL, Deadline.never()).with("request_id", nextId()));
    }

    List<SessionHold> holds() {
        return List.copyOf(holds);
    }

    boolean hasHold(Predicate<SessionHold> isMatch) {
        return holds.stream().anyMatch(isMatch);
    }

    /** Whether a hold keeps the client's close pending. */
    boolean hasWork() {
        return hasHold(hold -> (!isPrivate || hold.isBlock) && hold.pollWork());
    }

    /** Returns the holds under which an election or a partition worker runs its work. */
    List<SessionHold> termsAndPartitions() {
        return holds().stream().filter(hold -> (hold.isTerm || isPrivate && hold.isBlock) && hold.isLive()).toList();
    }

    /** Whether a hold's work may keep its lock after a loss. One hung task must not block an election or a pool. */
    boolean mayKeep(SessionHold hold) {
        return !isPrivate && !hold.isTerm;
    }

    /** Stops renewing a hold. Returns whether the caller must still release it, with {@link #endClaim}. */
    boolean remove(SessionHold hold) {
        idleDeadline = Deadline.after(IDLE_TIMEOUT);
        return !isOver() && holds.remove(hold);
    }

    /** Like {@link #remove}, for the {@link LostSession}, which alone releases holds once the session is over. */
    boolean removeLost(SessionHold hold) {
        return holds.remove(hold);
    }

    /** Frees the calling thread's lost holds of a lock, so that its next acquire does not wait for them. */
    void freeLost(String name, Deadline handOver) {
        if (isPrivate || !holdRenewals.hasLaggingHold() && !isOver()) {
            return;
        }
        for (SessionHold hold : holds()) {
            if (hold.acquirer == Thread.currentThread() && hold.name().equals(name) && hold.isLost()) {
                hold.endWork();
                if (!hold.isInLockDelay()) {
                    hold.release(handOver);
                }
                onWorkEnd(hold, handOver);
            }
        }
    }

    void onWorkEnd(SessionHold hold, Deadline limit) {
        if (loss != null) {
            loss.onWorkEnd(hold, limit);
        }
    }

    /** Delivers a release or cancel. Its claim counts against the cluster's limit, and the window, until then. */
    CompletableFuture<Reply> endClaim(Claim claim, Call call, Deadline handOver) {
        CompletableFuture<Reply> result = client.transport.cleanups.deliver(call, handOver);
        result.whenComplete((reply, failure) -> {
            if (failure == null) {
                delayed.remove(claim);
            }
            onClaimEnd(claim);
        });
        return result;
    }

    private void onClaimEnd(Claim claim) {
        claim.leaveWindow();
        if (claims.decrementAndGet() == 0 && isRetired) {
            retire();
        }
    }

    /** Sends a keep-alive at once if the session is in doubt. */
    void confirm() {
        if (lifetime.validity().isInDoubt()) {
            wakeUp.release();
        }
    }

    /** Ends the session if a call's error says that the cluster no longer has it. Returns whether it says so. */
    boolean onError(LockstepException error) {
        if (!error.hasReason(Reason.SESSION_EXPIRED, Reason.SESSION_UNKNOWN, Reason.SESSION_MOVED)) {
            return false;
        }
        if (!isOver()) {
            wasEndedByCluster = true;
        }
        end("the cluster ended its session (" + error.reason() + ")");
        return true;
    }

    /** False if this client ended the session first. Its own close may then have overtaken a release. */
    boolean wasEndedByCluster() {
        return wasEndedByCluster;
    }

    /**
     * Dismisses the holds of a closed client, and ends every claim that has no work. Without any work, that ends the
     * session. Returns the holds of the remaining work.
     */
    List<HoldState> drain(Predicate<HoldState> hasNoWork) {
        List<HoldState> working = new ArrayList<>();
        List<SessionHold> unused = new ArrayList<>();
        for (SessionHold hold : holds()) {
            // A membership outlasts its partitions, and ends its own session.
            if (isPrivate && !hold.isBlock) {
                continue;
            }
            hold.dismiss();
            if (hold.pollWork(hasNoWork)) {
                working.add(hold);
            } else {
                unused.add(hold);
            }
        }
        if (isPrivate) {
            return working;
        }
        if (working.isEmpty()) {
            end(HoldState.CLIENT_CLOSED);
        } else {
            cancelPending();
            unused.forEach(Session::releaseUnused);
        }
        return working;
    }

    /** The waiters' own threads would be too late if the process exits after the close. */
    private void cancelPending() {
        mutex.run(() -> {
            pending.removeAll().forEach(this::cancel);
            announceChange();
        });
    }

    private static void releaseUnused(SessionHold hold) {
        if (!hold.isInLockDelay() && !hold.owesSetDelay()) {
            hold.lose(HoldState.CLIENT_CLOSED);
            hold.release(Deadline.now());
        }
    }

    /** Marks the holds as lost, and only then lets the cluster release them, unless work keeps them past the deadline. */
    void end(String cause) {
        List<SessionHold> ended = new ArrayList<>();
        mutex.run(() -> {
            lifetime.end();
            wakeUp.release();
            announceChange();
            // Closing counts as a release, so such a session must expire.
            boolean owesDelay = holds.stream().anyMatch(this::owesDelay);
            holds.forEach(hold -> hold.lose(cause));
            ended.addAll(holds);
            if (handle != null && wasLost() && holds.stream().anyMatch(SessionHold::pollWork)) {
                if (loss == null) {
                    loss = new LostSession(this);
                }
                return;
            }
            holds.clear();
            if (handle != null) {
                endAtCluster(handle, owesDelay);
                handle = null;
            }
        });
        ended.forEach(HoldState::reportEnd);
    }

    /** If the session was kept, a lock-delay counts from the end of the work, and not from the deadline. */
    private boolean owesDelay(SessionHold hold) {
        return loss == null ? hold.isInLockDelay() || hold.owesSetDelay() : !hold.request.lockDelay().isZero();
    }

    private boolean wasLost() {
        return lifetime.validity().deadline().hasPassed() && !wasEndedByCluster;
    }

    /** Closes the session. If it was lost at its deadline, the cluster is first asked to record it as expired. */
    private void endAtCluster(String ended, boolean owesDelay) {
        Cleanups cleanups = client.transport.cleanups;
        Deadline limit = Deadline.after(CLOSE_TIMEOUT);
        Function<Method, Call> call = method -> new Call(client.transport, method, limit, () -> false).with("session", ended);
        if (owesDelay) {
            // The renewal has restarted the TTL, for which the next holder would otherwise wait too.
            if (loss != null && loss.isRenewed()) {
                cleanups.deliver(call.apply(Method.EXPIRE_SESSION).optional());
            }
            return;
        }
        // An expiry would start the lock-delays that a close skips.
        if (wasLost() && !client.hasCloseBegunBefore(lifetime.validity().deadline()) && delayed.isEmpty()) {
            cleanups.track(cleanups.deliver(call.apply(Method.EXPIRE_SESSION).optional()).exceptionally(failure -> null)
                .thenCompose(ignored -> cleanups.deliver(call.apply(Method.CLOSE_SESSION))));
        } else {
            cleanups.deliver(call.apply(Method.CLOSE_SESSION));
        }
    }

    /** Returns a call that ends with the session. If that has ended, the call sends nothing. */
    Call call(Method method, Deadline limit) {
        return withHandle(new Call(client.transport, method, limit, this::isOver));
    }

    /** Like {@link #call}, but it continues for as long as a {@link LostSession} keeps the session. */
    Call lastingCall(Method method, Deadline limit) {
        return withHandle(new Call(client.transport, method, limit, () -> handle == null));
    }

    /** Like {@link #call}, but it also ends with the client's close, and waits for a place in the window. */
    Call acquireCall(Claim claim, LockRequest request, Deadline limit) {
        if (!request.lockDelay().isZero()) {
            delayed.add(claim);
        }
        claim.place = window.enter(request.name());
        return withHandle(new Call(client.transport, Method.ACQUIRE, limit, this::refusesGrants)).through(claim.place, claim::id);
    }

    private Call withHandle(Call call) {
        return call.with("session", Objects.requireNonNullElse(handle, ""));
    }

    private boolean refusesGrants() {
        return isOver() || client.isClosed();
    }

    @Override
    public void run() {
        String cause = HoldState.NOT_RENEWED;
        try {
            open();
            while (true) {
                keepAlive(awaitRenewal());
            }
        } catch (UnavailableException | InterruptedException error) {
            // The session is over.
        } catch (LockstepException error) {
            onError(error);
            cause = "the cluster did not renew it (" + error.reason() + ")";
        } catch (RuntimeException | Error failure) {
            cause = "its renewal failed with " + failure;
            throw failure;
        } finally {
            finish(cause);
        }
    }

    /** The client lists the session while it is kept, so that a close waits for its work. */
    private void finish(String cause) {
        try {
            end(cause);
            if (loss != null) {
                loss.keep();
            }
        } finally {
            client.extraSessions.endTerm(this);
            client.sessions.onEnd(this);
        }
    }

    private void open() throws InterruptedException {
        try {
            Reply reply = new Call(client.transport, Method.OPEN_SESSION, Deadline.never(), this::pollOver)
                .with("namespace", namespace).with("client_id", client.clientId).with("ttl_ms", client.ttl.toMillis())
                .onOverQuota(this::onOpenRefused).send();
            publicId = reply.text("session_id");
            lifetime.begin(reply.validity());
            handle = reply.text("session");
            announceChange();
        } catch (LockstepException error) {
            openFailure = error instanceof UnavailableException ? null : error;
            if (kind == Kind.EXTRA && openFailure != null) {
                client.extraSessions.onRefusal();
            }
            throw error;
        } catch (LinkageError error) {
            linkageFailure = error;
            throw error;
        } finally {
            opened.complete(null);
        }
    }

    private void onOpenRefused(LockstepException refusal) {
        if (kind == Kind.EXTRA) {
            throw refusal;
        }
        client.extraSessions.onRefusal();
        openRefusal = refusal;
        announceChange();
    }

    /** Waits until a third of the TTL has passed or the session is in doubt, and returns the call that renews it. */
    private Call awaitRenewal() throws InterruptedException {
        Validity validity = lifetime.validity();
        Deadline due = validity.deadline().plus(client.ttl.multipliedBy(-2).dividedBy(3));
        while (!pollOver() && !due.hasPassed() && !validity.isInDoubt()) {
            wakeUp.tryAcquire(due.remaining().toNanos(), TimeUnit.NANOSECONDS);
            wakeUp.drainPermits();
        }
        return call(Method.KEEP_ALIVE, validity.deadline()).persistent();
    }

    private void keepAlive(Call call) throws InterruptedException {
        Reply reply = call.send();
        Validity renewal = reply.validity();
        long counter = reply.number("change_counter");
        if (!lifetime.extend(renewal)) {
            return;
        }
        changes = counter;
        announceChange();
        holdRenewals.apply(renewal, counter);
    }
}
