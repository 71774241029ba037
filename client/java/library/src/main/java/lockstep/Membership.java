package lockstep;

import java.lang.System.Logger.Level;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Deque;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;

/**
 * A worker's time in its pool, from joining until it has no claim left, with one watch and one private session.
 *
 * <p>The thread in {@link #run} owns the state. Other threads make the blocking calls, and send it events. The hold of
 * {@code NAME/members} is never released: closing the session ends it together with any acquire in flight.
 */
final class Membership {
    private static final int WAITS_MAX = 32;

    private interface Task {
        void run() throws InterruptedException;
    }

    private final LockstepClient client;
    private final PartitionRequest request;
    private final PartitionRuns runs;
    private final MemberValue value;
    private final BlockingQueue<Runnable> events = new LinkedBlockingQueue<>();
    private final Outage acquireOutage;
    private final Outage threadOutage;

    // In both queues, the newest is last.
    private final Deque<Claim> waiting = new ArrayDeque<>();
    private final Deque<Claim> running = new ArrayDeque<>();
    private final Set<Claim> stopping = new HashSet<>();
    private final List<Thread> tasks = new ArrayList<>();
    private List<Member> view = List.of();
    private Session session;
    private Hold memberHold;
    private boolean wasInView;
    private boolean isLeaving;
    private boolean wasStalled;
    private boolean lacksThreads;
    private Throwable permanentFailure;

    Membership(PartitionRequest request, PartitionRuns runs) {
        this.client = request.client;
        this.request = request;
        this.runs = runs;
        this.value = new MemberValue(request, runs);
        this.acquireOutage = new Outage(client.ttl, () -> events.add(() -> onStall("acquire partitions")));
        this.threadOutage = new Outage(client.ttl, () -> events.add(() -> onStall("start a thread")));
    }

    /** Returns once the worker has left, which an interrupt asks for. Throws if it must not join again. */
    void run() throws ExecutionException {
        events.add(() -> tasks.add(spawn(this::watch)));
        while (!isLeaving || claimCount() > 0) {
            try {
                runNextEvent();
                rebalance();
            } catch (InterruptedException closed) {
                events.add(this::leave);
            } catch (RuntimeException | Error failure) {
                events.add(() -> onFailure(failure));
            }
        }
        tasks.forEach(Thread::interrupt);
        if (memberHold != null) {
            memberHold.state.closeLocally();
        }
        if (session != null) {
            session.end("its worker left");
            client.transport.cleanups.await(Deadline.after(Cleanups.TIMEOUT));
        }
        if (permanentFailure != null) {
            throw new ExecutionException(permanentFailure);
        }
    }

    /** Whether the worker left because it could not take its share. */
    boolean wasStalled() {
        return wasStalled;
    }

    /** While claims lack threads, this also returns without an event, so that they are tried again. */
    private void runNextEvent() throws InterruptedException {
        Runnable event =
            lacksThreads ? events.poll(RetryingExecutor.INTERVAL.toNanos(), TimeUnit.NANOSECONDS) : events.take();
        if (event != null) {
            event.run();
        }
    }

    private void watch() throws InterruptedException {
        String name = request.name + PartitionRequest.MEMBERS;
        var outage = new Outage(client.ttl, () -> events.add(() -> onStall("watch the members")));
        Map<String, Holder> holders = new HashMap<>();
        try (Watch watch = client.watch(name).reportingTo(outage)) {
            while (true) {
                watch.next().applyTo(holders, name);
                List<Member> members = Member.list(holders.values());
                events.add(() -> onView(members));
            }
        }
    }

    private void onView(List<Member> members) {
        view = members;
        if (session == null) {
            session = client.sessions.openPrivate(request.name);
            tasks.add(spawn(this::join));
        } else if (members.stream().anyMatch(this::isSelf)) {
            if (!wasInView) {
                explainWait(members.stream().takeWhile(member -> !isSelf(member)).toList());
            }
            wasInView = true;
        } else if (wasInView) {
            onLoss();
        }
    }

    private void explainWait(List<Member> earlier) {
        earlier.stream().filter(member -> member.count() != request.count).findFirst()
            .ifPresent(other -> warn("has the count " + request.count
                + ", and waits until the workers with another count (" + other.count() + ") have left"));
        if (!request.id.isEmpty() && earlier.stream().anyMatch(member -> member.id().equals(request.id))) {
            warn("waits until an earlier worker with the same id (" + request.id + ") has left or expired; "
                + "if both are alive, give each its own id");
        }
    }

    private boolean isSelf(Member member) {
        return member.session().equals(session.publicId());
    }

    private void join() throws InterruptedException {
        Hold hold = client.sharedLock(request.name + PartitionRequest.MEMBERS).withValue(value.text())
            .acquireIn(session, Outage.unlimited());
        events.add(() -> memberHold = hold);
        hold.lost().thenRun(() -> events.add(this::onLoss));
        hold.releaseRequested().thenRun(() -> events.add(this::leave));
        value.publish(hold);
    }

    private void rebalance() {
        int quota = isLeaving || memberHold == null ? 0 : Member.quota(view, session.publicId());
        while (waiting.size() + running.size() > quota) {
            stop(waiting.isEmpty() ? running.getLast() : waiting.getLast());
        }
        if (waiting.isEmpty()) {
            acquireOutage.end();
        }
        try {
            while (claimCount() < quota && waiting.size() < WAITS_MAX) {
                var claim = new Claim();
                claim.thread = spawn(claim);
                waiting.add(claim);
            }
            lacksThreads = false;
            threadOutage.end();
        } catch (UnavailableException noThread) {
            lacksThreads = true;
            threadOutage.onFailure();
        }
    }

    private int claimCount() {
        return waiting.size() + running.size() + stopping.size();
    }

    /** Interrupts only once, because a second interrupt would disturb the work's cleanup. */
    private void stop(Claim claim) {
        if (waiting.remove(claim) || running.removeLastOccurrence(claim)) {
            stopping.add(claim);
            claim.isStopped = true;
            claim.thread.interrupt();
            if (claim.hold != null) {
                runs.onInterrupt(claim.hold);
            }
        }
    }

    /** The work may never return, so the claim stops counting against the quota now. */
    private void onSlotLoss(Claim claim) {
        stop(claim);
        // A slot that the client's close has only dismissed is still held, and stays so until its work returns.
        if (claim.hold.state.isLost()) {
            claim.release();
            onEnd(claim);
        }
    }

    private void onGrant(Claim claim) {
        if (waiting.remove(claim)) {
            running.add(claim);
        }
    }

    private void onEnd(Claim claim) {
        waiting.remove(claim);
        running.remove(claim);
        stopping.remove(claim);
    }

    private void leave() {
        if (!isLeaving && claimCount() > 0) {
            value.announceLeaving();
        }
        isLeaving = true;
    }

    private void onLoss() {
        isLeaving = true;
        session.end("its worker lost its membership");
    }

    /** The quotas add up to the count, so a member that cannot act would leave its share unowned. */
    private void onStall(String action) {
        if (memberHold != null && !isLeaving) {
            warn("could not " + action + " for one TTL; it leaves, and will join again");
            wasStalled = true;
            leave();
        }
    }

    private void onFailure(Throwable failure) {
        if (isTemporary(failure)) {
            warn("will join again: " + failure.getMessage());
        } else if (permanentFailure == null && !(failure instanceof IllegalStateException && client.isClosed())) {
            permanentFailure = failure;
        }
        leave();
    }

    private static boolean isTemporary(Throwable failure) {
        return failure instanceof LockstepException error
            && !error.hasReason(Reason.DENIED, Reason.UNAUTHENTICATED, Reason.INVALID, Reason.UNSUPPORTED, Reason.TLS);
    }

    private void warn(String message) {
        Log.add(Level.WARNING, "the worker for " + request.name + " " + message);
    }

    /** Throws {@link UnavailableException} if the process cannot start a thread. */
    private Thread spawn(Task task) {
        try {
            var thread = new Thread(() -> runTask(task), "lockstep " + request.name);
            thread.start();
            return thread;
        } catch (OutOfMemoryError noThread) {
            throw new UnavailableException("cannot start a thread: " + noThread.getMessage(), noThread);
        }
    }

    private void runTask(Task task) {
        try {
            task.run();
        } catch (InterruptedException stopped) {
            // The task is no longer needed.
        } catch (RuntimeException | Error failure) {
            events.add(() -> onFailure(failure));
        } finally {
            // This follows the failure, so that a rejected claim is not replaced.
            if (task instanceof Claim claim) {
                events.add(() -> onEnd(claim));
            }
        }
    }

    /** Waits for a slot, runs its work, and releases it, all on one thread. */
    private final class Claim implements Task {
        private Thread thread;
        private volatile Hold hold;
        private volatile boolean isStopped;

        @Override
        public void run() throws InterruptedException {
            hold = acquire();
            try {
                hold.state.isBlock = true;
                Thread.currentThread().setName("lockstep " + request.name + " partition " + hold.slot());
                events.add(() -> onGrant(this));
                hold.lost().thenRun(() -> events.add(() -> onSlotLoss(this)));
                hold.releaseRequested().thenRun(() -> events.add(() -> stop(this)));
                runs.run(hold, () -> isStopped, this::abandon);
            } finally {
                release();
            }
        }

        private void abandon() {
            release();
            events.add(() -> onEnd(this));
        }

        /** Later calls do nothing. */
        private void release() {
            hold.state.closeLocally();
            // In the background, hundreds of releases share a few connections.
            hold.state.release(Deadline.now());
        }

        private Hold acquire() throws InterruptedException {
            var backoff = new Backoff();
            while (true) {
                try {
                    return request.slot.acquireIn(session, acquireOutage);
                } catch (LockstepException error) {
                    if (!isTemporary(error)) {
                        throw error;
                    }
                    if (!session.isOver()) {
                        client.events.onRetry(Method.ACQUIRE.path, error);
                        acquireOutage.onFailure();
                    }
                    backoff.sleep();
                }
            }
        }
    }
}
