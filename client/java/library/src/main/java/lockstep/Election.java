package lockstep;

import java.lang.System.Logger.Level;
import java.util.Objects;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.BooleanSupplier;

/**
 * A campaign for leadership, from {@link LockRequest#lead}. Its thread keeps the JVM running.
 *
 * <p>The work is interrupted when the lock is lost, when an operator asks for it, and when the election is closed. The
 * fence stays valid until the work returns, unless the lock is lost. In the first two cases, the client then campaigns
 * again, as it does if the work stops because it got no {@linkplain Hold#fence() fence} after a suspend. If the work
 * returns or throws for a reason of its own, the election ends. Work that is still running 10 s after its interrupt
 * is logged once.
 */
public final class Election implements AutoCloseable {
    private static final long REJOIN_DELAY_MS = 100;

    /** The work of a leader. */
    @FunctionalInterface
    public interface Work {
        /**
         * Leads for one term. It must stop when its thread is interrupted.
         *
         * @param hold the leadership. Send its fence with every write. The election closes it
         * @throws Exception ends the election, unless the election had interrupted the work. It is then only logged
         */
        void run(Hold hold) throws Exception;
    }

    private record Term(Hold hold, AtomicBoolean isStopped, OverdueWarning overdue) {
        /** Returns true only once, because a second interrupt would disturb the work's checkpoint. */
        boolean markStopped() {
            overdue.start();
            return !isStopped.getAndSet(true);
        }

        void onReleaseRequest() {
            if (markStopped()) {
                hold.state.interruptWorker();
            }
        }
    }

    private final LockstepClient client;
    private final LockRequest request;
    private final Work work;
    private final Thread thread;
    private final CompletableFuture<Void> ended = new CompletableFuture<>();
    private final AtomicBoolean isClosed = new AtomicBoolean();
    /** Null between terms. */
    private volatile Term term;
    /** Only the election's thread uses it. */
    private boolean hasWorkFailed;

    Election(LockstepClient client, LockRequest request, Work work) {
        this.client = client;
        this.request = request;
        this.work = Objects.requireNonNull(work);
        this.thread = new Thread(this::run, "lockstep " + request.name());
        thread.setDaemon(false);
    }

    /**
     * Checks without blocking whether this client leads, like {@link LockRequest#isLeader()}. Any thread may call this.
     *
     * @return true while the client holds the election's lock with a valid fence
     */
    public boolean isLeader() {
        return request.isLeader();
    }

    /**
     * Waits until the election has ended.
     *
     * @throws ExecutionException if the work failed, or the cluster rejected the campaign
     * @throws InterruptedException if the calling thread is interrupted. The election continues
     */
    public void await() throws ExecutionException, InterruptedException {
        ended.get();
    }

    /**
     * Resigns, or leaves the queue. Interrupts the work, and waits up to 20 s for it to stop and for the release. Work
     * that takes longer keeps the lock until it stops. Any thread may call this, including a shutdown hook. Work
     * in {@link System#exit} counts as stopped.
     */
    @Override
    public void close() {
        stop();
        awaitStop(Deadline.after(Stopping.TIMEOUT));
        if (Thread.currentThread() != thread && !ended.isDone()) {
            // The process may exit next, and the warning about the work may still be queued.
            Log.flush();
        }
    }

    void awaitStop(Deadline limit) {
        if (Thread.currentThread() != thread) {
            Stopping.await(ended, limit, this::abandonExiting);
        }
    }

    void start() {
        thread.start();
    }

    void stop() {
        if (isClosed.getAndSet(true)) {
            return;
        }
        Term current = term;
        if (current == null || current.markStopped()) {
            thread.interrupt();
        }
    }

    private void abandonExiting() {
        Term current = term;
        if (current != null && Stopping.isExiting(thread)) {
            current.overdue().cancel();
            try {
                current.hold().close();
            } catch (LockLostException lost) {
                // The hold has logged its loss.
            }
            finish();
        }
    }

    private void run() {
        try {
            while (!isClosed.get() && serveTerm(request.acquire())) {
                // The work may have restored its interrupt. One from close() is also recorded in isClosed.
                Thread.interrupted();
                Thread.sleep(REJOIN_DELAY_MS);
            }
        } catch (Exception | Error failure) {
            if (!(isClosed.get() && failure instanceof InterruptedException)) {
                logEnd(failure);
                Log.flush();
                ended.completeExceptionally(failure);
            }
        } finally {
            finish();
        }
    }

    private void logEnd(Throwable failure) {
        if (hasWorkFailed) {
            Log.add(Level.WARNING, "the election ended, because the work of the leader of " + request.name() + " failed with "
                + failure + "; this client no longer campaigns", failure);
        } else {
            Log.add(Level.ERROR, "the election for " + request.name() + " failed", failure);
        }
    }

    private void finish() {
        // A standby's cancel is still in transit, and the process may exit as soon as close() returns.
        client.transport.cleanups.await(Deadline.after(Cleanups.TIMEOUT));
        Log.flush();
        client.onElectionEnd(this);
        ended.complete(null);
    }

    /** Returns whether the term was cut short, so that the client campaigns again. */
    private boolean serveTerm(Hold hold) throws Exception {
        CompletableFuture<Void> releaseRequested = hold.releaseRequested().toCompletableFuture();
        BooleanSupplier wasCutShort =
            () -> hold.state.isLost() || hold.state.wasFenceWithheld() || releaseRequested.isDone();
        try (hold) {
            hold.state.isBlock = true;
            hold.state.isTerm = true;
            hold.interruptOnLoss();
            var overdue = new OverdueWarning(request.name());
            term = new Term(hold, new AtomicBoolean(), overdue);
            try {
                releaseRequested.thenRun(term::onReleaseRequest);
                hold.lost().thenRun(overdue::start);
                if (!isClosed.get()) {
                    work.run(hold);
                }
            } finally {
                overdue.cancel();
            }
        } catch (Exception | Error failure) {
            if (!isClosed.get() && !wasCutShort.getAsBoolean()) {
                hasWorkFailed = true;
                throw failure;
            }
            if (!Stopping.isExpected(failure)) {
                Log.add(Level.WARNING, "the leader of " + request.name() + " failed while stopping", failure);
            }
        } finally {
            term = null;
        }
        return !isClosed.get() && wasCutShort.getAsBoolean();
    }
}
