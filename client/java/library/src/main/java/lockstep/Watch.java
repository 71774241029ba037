package lockstep;

import com.google.gson.JsonPrimitive;
import java.util.ArrayList;
import java.util.List;

/**
 * Follows the holds of a lock or a prefix, from {@link LockstepClient#watch} or {@link LockstepClient#watchPrefix}. It
 * resumes by itself, and reports nothing during an outage. Its view may thus be out of date: only fences protect a
 * resource.
 */
public final class Watch implements AutoCloseable {
    private final Mutex reader = new Mutex();
    /** Guarded by {@link #reader}. */
    private final Call call;
    private volatile boolean usesCursor = true;
    private volatile boolean isClosed;

    Watch(LockstepClient client, String name, boolean isPrefix) {
        client.checkOpen();
        call = new Call(client.transport, Method.WATCH, Deadline.never(), () -> isClosed || client.isClosed())
            .with("name", name).with("prefix", new JsonPrimitive(isPrefix));
    }

    /**
     * Returns the initial state on the first call, even if it is empty. Later calls wait for changes, or return a new
     * initial state if the cluster no longer has the changes that this watch missed.
     *
     * @return a complete batch
     * @throws LockstepException if the cluster rejects the watch
     * @throws IllegalStateException if the watch or its client is closed, also during the call
     * @throws InterruptedException if the thread is interrupted. A later call misses nothing
     */
    public Batch next() throws InterruptedException {
        reader.lockInterruptibly();
        try {
            Batch batch;
            do {
                batch = readBatch();
            } while (!batch.isInitialState() && batch.changes().isEmpty());
            return batch;
        } catch (UnavailableException error) {
            throw new IllegalStateException("the watch or its client is closed");
        } finally {
            reader.unlock();
        }
    }

    /** Ends the watch. Any thread may call this. */
    @Override
    public void close() {
        isClosed = true;
        reader.run(call::close);
    }

    /** Also starts over after each failure, because an idle watch that resumes shows no sign of life for 5 s. */
    Watch reportingTo(Outage outage) {
        usesCursor = false;
        reader.run(() -> call.reportingTo(outage));
        return this;
    }

    /** A part of a batch is discarded if its stream fails, because the next stream starts from the cursor. */
    private Batch readBatch() throws InterruptedException {
        List<Change> changes = new ArrayList<>();
        Validity stream = null;
        while (true) {
            Reply part = call.send();
            if (!part.sent().equals(stream)) {
                stream = part.sent();
                changes.clear();
            }
            part.objects("changes").forEach(change -> changes.add(Change.parse(change)));
            if (!part.text("cursor").isEmpty()) {
                call.with("cursor", usesCursor ? part.text("cursor") : "");
                return new Batch(part.flag("resync"), List.copyOf(changes));
            }
        }
    }
}
