package lockstep;

import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.concurrent.atomic.AtomicReference;
import java.util.concurrent.locks.Condition;
import java.util.function.Predicate;

/**
 * The close of a client. It is pending while work remains under the client's locks, and finishes by closing the
 * connections. Its mutex is taken before any other.
 */
final class Closing {
    private static final Duration WARN_AFTER = Duration.ofSeconds(10);
    /** No event reports that a thread has ended or is exiting, or that a hold is garbage. */
    private static final Duration POLL_INTERVAL = Duration.ofMillis(100);

    /** Until when {@code close} waits for leaders and partitions, so that repeated calls do not extend the wait. */
    final Deadline workLimit = Deadline.after(Stopping.TIMEOUT);
    private final LockstepClient client;
    private final Runnable releaseThreads;
    private final Future<?> warning;
    /** The same for other work. The first call sets it, and starts the finisher. */
    private final AtomicReference<Deadline> otherWorkLimit = new AtomicReference<>();
    private final CompletableFuture<Void> finished = new CompletableFuture<>();

    // Guarded by this mutex.
    private final Mutex mutex = new Mutex();
    private final Condition workEnded = mutex.newCondition();
    /** The threads whose locks were kept at the latest sweep. */
    private List<Thread> working = List.of();

    Closing(LockstepClient client, Runnable releaseThreads) {
        this.client = client;
        this.releaseThreads = releaseThreads;
        warning = Background.at(Deadline.after(WARN_AFTER), Closing::warn);
    }

    /** Tells the work to stop, releases the other locks, and waits briefly for both. The client must refuse acquires. */
    void run() {
        Deadline limit = Deadline.after(Cleanups.TIMEOUT);
        Thread caller = Thread.currentThread();
        Predicate<HoldState> waitsForJvmEnd = jvmEndCheck();
        boolean isPending = sweep(hold -> hold.acquirer == caller ? !hold.isBlock : waitsForJvmEnd.test(hold));
        if (otherWorkLimit.compareAndSet(null, limit)) {
            if (!isPending) {
                finish();
                return;
            }
            finishInBackground();
        }
        if (awaitOtherThreads(otherWorkLimit.get())) {
            Background.await(finished, limit);
        } else {
            client.transport.cleanups.await(limit);
        }
        Log.flush();
    }

    /** Closes the session of the last block, and waits for that, because the process may exit next. */
    void onWorkEnd(Deadline limit) {
        mutex.run(() -> {
            sweep(hold -> false);
            workEnded.signalAll();
        });
        client.transport.cleanups.await(limit);
    }

    /** Lets go of the holds without work, including those that {@code hasNoWork}. Returns whether anything remains. */
    private boolean sweep(Predicate<HoldState> hasNoWork) {
        return mutex.get(() -> {
            // This comes first, because a job's acquire ends only after its lease is listed.
            boolean isPending = client.jobs.isAcquiring();
            working = new ArrayList<>(client.jobs.drain(hasNoWork));
            for (Session session : client.sessions()) {
                working.addAll(session.drain(hasNoWork));
                isPending |= !session.isOver();
            }
            return isPending || !working.isEmpty();
        });
    }

    /** Returns whether no work remains, not even the caller's own. */
    private boolean awaitOtherThreads(Deadline limit) {
        return mutex.get(() -> {
            while (working.stream().anyMatch(thread -> thread != Thread.currentThread()) && !limit.hasPassed()) {
                awaitWorkEnd(limit);
            }
            return working.isEmpty();
        });
    }

    private void finishInBackground() {
        // Work that calls System.exit has ended, but only a hook can still release its lock.
        var hook = new Thread(null, client::close, "lockstep close", 0, false);
        unlessShuttingDown(() -> Runtime.getRuntime().addShutdownHook(hook));
        Background.POOL.execute(() -> {
            mutex.run(this::awaitAllWork);
            finish();
            unlessShuttingDown(() -> Runtime.getRuntime().removeShutdownHook(hook));
        });
    }

    private void awaitAllWork() {
        // Reading a stack pauses the JVM, so it is repeated only during a shutdown.
        while (sweep(Stopping.isJvmShuttingDown() ? jvmEndCheck() : hold -> false)) {
            workEnded.signalAll();
            awaitWorkEnd(Deadline.after(POLL_INTERVAL));
        }
        workEnded.signalAll();
    }

    private void awaitWorkEnd(Deadline limit) {
        Background.uninterruptibly(() -> workEnded.awaitNanos(limit.remaining().toNanos()));
    }

    private void finish() {
        client.transport.close();
        warning.cancel(false);
        Log.flush();
        releaseThreads.run();
        finished.complete(null);
    }

    /** Returns a check for one sweep, which reads each thread's stack only once. */
    private static Predicate<HoldState> jvmEndCheck() {
        Map<Thread, Boolean> answers = new HashMap<>();
        return hold -> answers.computeIfAbsent(hold.acquirer, Stopping::waitsForJvmEnd);
    }

    private static void warn() {
        Log.add(Level.WARNING, "the client's close is still pending after " + WARN_AFTER.toSeconds()
            + " s, because work under its locks has not ended; they stay held until it ends and closes its holds");
    }

    private static void unlessShuttingDown(Runnable changeOfHooks) {
        try {
            changeOfHooks.run();
        } catch (IllegalStateException shuttingDown) {
            // The hooks have started.
        }
    }
}
