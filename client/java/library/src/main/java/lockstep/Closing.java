package lockstep;

import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicReference;
import java.util.concurrent.locks.Condition;
import java.util.function.Predicate;

/**
 * The close of a client. It is pending while work remains under the client's locks, and finishes by closing the
 * connections. Its mutex is taken before any other.
 */
final class Closing {
    /** No event reports that a thread has ended or is exiting, or that a hold is garbage. */
    static final Duration POLL_INTERVAL = Duration.ofMillis(100);

    final Deadline begun = Deadline.now();
    /** Until when {@code close} waits for leaders and partitions, so that repeated calls do not extend the wait. */
    final Deadline workLimit = Deadline.after(Stopping.TIMEOUT);
    private final LockstepClient client;
    private final Runnable releaseThreads;
    private final Future<?> leaderWarning;
    private final AtomicBoolean hasWarned = new AtomicBoolean();
    /** The limit for other work. The first call sets it, and starts the finisher. */
    private final AtomicReference<Deadline> otherWorkLimit = new AtomicReference<>();
    private final CompletableFuture<Void> finished = new CompletableFuture<>();

    // Guarded by this mutex.
    private final Mutex mutex = new Mutex();
    private final Condition workEnded = mutex.newCondition();
    /** The holds that were kept at the latest sweep. */
    private List<HoldState> working = List.of();

    Closing(LockstepClient client, Runnable releaseThreads) {
        this.client = client;
        this.releaseThreads = releaseThreads;
        leaderWarning = Background.at(begun.plus(Cleanups.TIMEOUT),
            () -> warn(client.sessions().stream().flatMap(session -> session.termsAndPartitions().stream()).toList()));
    }

    /** Tells the work to stop, releases the other locks, and waits briefly for both. The client must refuse acquires. */
    void run() {
        Deadline limit = Deadline.after(Cleanups.TIMEOUT);
        Thread caller = Thread.currentThread();
        leaderWarning.cancel(false);
        Predicate<HoldState> waitsForJvmEnd = new JvmEndCheck();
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
            // This logs the warning if it is due, and the finisher has not done so yet.
            sweep(hold -> false);
        }
        Log.flush();
    }

    /**
     * Closes the session of the last block, and waits for that, because the process may exit next. It visits every hold,
     * so the end of other blocks is left to the finisher's next poll.
     */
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
            if (otherWorkLimit.get() != null && otherWorkLimit.get().hasPassed()) {
                warn(working);
            }
            return isPending || !working.isEmpty();
        });
    }

    /** Returns whether no work remains, not even the caller's own. */
    private boolean awaitOtherThreads(Deadline limit) {
        return mutex.get(() -> {
            while (working.stream().anyMatch(hold -> hold.acquirer != Thread.currentThread()) && !limit.hasPassed()) {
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
        while (sweep(Stopping.isJvmShuttingDown() ? new JvmEndCheck() : hold -> false)) {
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
        Log.flush();
        releaseThreads.run();
        finished.complete(null);
    }

    private void warn(List<? extends HoldState> kept) {
        if (!kept.isEmpty() && !hasWarned.getAndSet(true)) {
            Log.add(Level.WARNING, "the client's close is still pending after " + Cleanups.TIMEOUT.toSeconds()
                + " s, because work is running under " + HoldState.nameSome(kept)
                + "; each lock stays held until its work ends, and expires if the process exits first");
        }
    }

    private static void unlessShuttingDown(Runnable changeOfHooks) {
        try {
            changeOfHooks.run();
        } catch (IllegalStateException shuttingDown) {
            // The hooks have started.
        }
    }
}
