package lockstep;

import java.io.InterruptedIOException;
import java.lang.System.Logger.Level;
import java.nio.channels.ClosedByInterruptException;
import java.time.Duration;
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

/**
 * A worker's time in its group, from joining until all its work has stopped, with one watch and one private session.
 *
 * <p>The thread in {@link #run} owns the state. Other threads make the blocking calls, and send it events. The hold of
 * {@code NAME/members} is never released: closing the session ends it together with any acquire in flight.
 */
final class Membership {
    private static final int WAITS_MAX = 32;
    private static final Duration SLOW_STOP = Duration.ofSeconds(2);

    private interface Task {
        void run() throws InterruptedException;
    }

    private final LockstepClient client;
    private final PartitionRequest request;
    private final PartitionWorker.Work work;
    private final BlockingQueue<Runnable> events = new LinkedBlockingQueue<>();
    private final Warnings workFailures = new Warnings(Duration.ofSeconds(1));
    private final Warnings slowStops = new Warnings(Duration.ofSeconds(1));
    private final Outage acquireOutage;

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
    private boolean wasStuck;
    private Throwable permanentFailure;

    Membership(PartitionRequest request, PartitionWorker.Work work) {
        this.client = request.client;
        this.request = request;
        this.work = work;
        this.acquireOutage = new Outage(client.ttl, () -> events.add(() -> onStuck("acquire partitions")));
    }

    /** Returns once the worker has left, which an interrupt asks for. Throws if it must not join again. */
    void run() throws ExecutionException {
        tasks.add(spawn(this::watch));
        while (!isLeaving || claimCount() > 0) {
            try {
                events.take().run();
                rebalance();
            } catch (InterruptedException closed) {
                events.add(this::leave);
            } catch (RuntimeException | Error failure) {
                events.add(() -> onFailure(failure));
            }
        }
        tasks.forEach(Thread::interrupt);
        if (memberHold != null) {
            memberHold.closeLocally();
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
    boolean wasStuck() {
        return wasStuck;
    }

    private void watch() throws InterruptedException {
        String name = request.name + PartitionRequest.MEMBERS;
        var outage = new Outage(client.ttl, () -> events.add(() -> onStuck("watch the members")));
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
            session = client.openPrivateSession(request.name);
            tasks.add(spawn(this::join));
        } else if (members.stream().anyMatch(this::isSelf)) {
            if (!wasInView) {
                members.stream().takeWhile(member -> !isSelf(member)).filter(member -> member.count() != request.count)
                    .findFirst().ifPresent(other -> warn("has the count " + request.count
                        + ", and waits until the workers with another count (" + other.count() + ") have left"));
            }
            wasInView = true;
        } else if (wasInView) {
            onLoss();
        }
    }

    private boolean isSelf(Member member) {
        return member.session().equals(session.publicId());
    }

    private void join() throws InterruptedException {
        Hold hold = client.sharedLock(request.name + PartitionRequest.MEMBERS).withValue("count=" + request.count)
            .acquireIn(session, Outage.unlimited());
        events.add(() -> memberHold = hold);
        hold.lost().thenRun(() -> events.add(this::onLoss));
        hold.releaseRequested().thenRun(() -> events.add(this::leave));
    }

    private void rebalance() {
        int quota = isLeaving || memberHold == null ? 0 : Member.quota(view, session.publicId());
        while (waiting.size() + running.size() > quota) {
            stop(waiting.isEmpty() ? running.getLast() : waiting.getLast());
        }
        if (waiting.isEmpty()) {
            acquireOutage.end();
        }
        while (claimCount() < quota && waiting.size() < WAITS_MAX) {
            var claim = new Claim();
            claim.thread = spawn(claim);
            waiting.add(claim);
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
            Background.at(Deadline.after(SLOW_STOP), () -> events.add(() -> onStopTimeout(claim)));
        }
    }

    private void onStopTimeout(Claim claim) {
        if (stopping.contains(claim) && claim.hold != null) {
            slowStops.log(claim.describe() + " is still running " + SLOW_STOP.toSeconds() + " s after its interrupt ("
                + stopping.size() + " stopping in total); the worker cannot release a partition until its work returns");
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
        boolean shouldAnnounce = !isLeaving && claimCount() > 0;
        isLeaving = true;
        if (shouldAnnounce) {
            tasks.add(spawn(this::announceLeaving));
        }
    }

    private void announceLeaving() throws InterruptedException {
        var backoff = new Backoff();
        while (memberHold.isLive()) {
            try {
                memberHold.setValue("count=" + request.count + " leaving");
                return;
            } catch (LockstepException error) {
                backoff.sleep();
            }
        }
    }

    private void onLoss() {
        isLeaving = true;
        session.end("its worker lost its membership");
    }

    /** The quotas add up to the count, so a member that cannot act would leave its share unowned. */
    private void onStuck(String action) {
        if (memberHold != null && !isLeaving) {
            warn("could not " + action + " for one TTL; it leaves, and will join again");
            wasStuck = true;
            leave();
        }
    }

    private void onFailure(Throwable failure) {
        if (isTemporary(failure)) {
            warn("will join again: " + failure.getMessage());
        } else if (permanentFailure == null) {
            permanentFailure = failure;
        }
        leave();
    }

    private static boolean isTemporary(Throwable failure) {
        return failure instanceof LockstepException error
            && !error.reason().matches("DENIED|UNAUTHENTICATED|INVALID|UNSUPPORTED|TLS");
    }

    private static boolean isCancellation(Throwable failure) {
        return failure instanceof InterruptedException || failure instanceof InterruptedIOException
            || failure instanceof ClosedByInterruptException || failure instanceof LockLostException;
    }

    private void warn(String message) {
        Background.LOG.log(Level.WARNING, "the worker for " + request.name + " " + message);
    }

    private Thread spawn(Task task) {
        var thread = new Thread(() -> {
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
        }, "lockstep " + request.name);
        thread.start();
        return thread;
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
                Thread.currentThread().setName("lockstep " + request.name + " partition " + hold.slot());
                events.add(() -> onGrant(this));
                hold.lost().thenRun(() -> events.add(() -> stop(this)));
                hold.releaseRequested().thenRun(() -> events.add(() -> stop(this)));
                var backoff = new Backoff();
                while (!isStopped && hold.isLive() && runWork()) {
                    backoff.sleep();
                }
            } finally {
                hold.closeLocally();
                // In the background, hundreds of releases share a few connections.
                hold.release(Deadline.now());
            }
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

        /** Returns whether the work must restart. */
        private boolean runWork() {
            Throwable failure = null;
            try {
                work.run(new Partition(hold, request.count));
            } catch (Exception | Error thrown) {
                failure = thrown;
            }
            // The work may have interrupted itself. An interrupt from stop() is also recorded in isStopped.
            Thread.interrupted();
            if (!isStopped && !hold.isLost()) {
                workFailures.log(describe() + (failure == null ? " returned" : " failed") + "; restarting it", failure);
                return true;
            }
            if (failure != null && !isCancellation(failure) && !isCancellation(failure.getCause())) {
                workFailures.log(describe() + " failed while stopping", failure);
            }
            return false;
        }

        private String describe() {
            return "the work for partition " + hold.slot() + " of " + request.name;
        }
    }
}
