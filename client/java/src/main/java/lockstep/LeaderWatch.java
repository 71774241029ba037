package lockstep;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import java.util.Base64;
import java.util.LinkedHashMap;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.locks.ReentrantLock;

/**
 * Follows the leader of an election, from {@link LockstepClient#observe}. It reconnects by itself, and reports nothing
 * during an outage. The leader that it reported last may thus be out of date: only fences protect a resource.
 */
public final class LeaderWatch implements AutoCloseable {
    private final LockstepClient client;
    private final Call call;
    private volatile boolean isClosed;

    // Guarded by this lock, as is the call.
    private final ReentrantLock reader = new ReentrantLock();
    /** The holders by session and request, in grant order. */
    private final Map<String, Leader> holders = new LinkedHashMap<>();
    private Optional<Leader> reported;

    LeaderWatch(LockstepClient client, String name) {
        this.client = client;
        this.call = new Call(client.transport, "watch", Deadline.after(Deadline.FOREVER), this::isOver);
        call.with("name", Arguments.name(name));
    }

    /**
     * Returns the current leader on the first call. Later calls wait for the next change.
     *
     * @return the leader, or nothing while the lock is free
     * @throws LockstepException if the cluster rejects the watch
     * @throws IllegalStateException if the watch or its client is closed, also during the call
     * @throws InterruptedException if the thread is interrupted
     */
    public Optional<Leader> next() throws InterruptedException {
        reader.lockInterruptibly();
        try {
            Optional<Leader> leader;
            do {
                readBatch();
                leader = holders.values().stream().findFirst();
            } while (leader.equals(reported));
            reported = leader;
            return leader;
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
        reader.lock();
        try {
            call.close();
        } finally {
            reader.unlock();
        }
    }

    private boolean isOver() {
        return isClosed || client.isClosed();
    }

    /** Applies one batch. A part of a batch is discarded if its stream fails. */
    private void readBatch() throws InterruptedException {
        Map<String, Leader> updated = null;
        Deadline stream = null;
        try {
            while (true) {
                Reply part = call.next();
                if (!part.sent().equals(stream)) {
                    stream = part.sent();
                    updated = part.flag("resync") ? new LinkedHashMap<>() : new LinkedHashMap<>(holders);
                }
                for (JsonElement change : part.body().getAsJsonArray("changes")) {
                    apply(change.getAsJsonObject(), updated);
                }
                if (!part.text("cursor").isEmpty()) {
                    call.with("cursor", part.text("cursor"));
                    holders.clear();
                    holders.putAll(updated);
                    return;
                }
            }
        } catch (LockstepException | InterruptedException error) {
            // The next call starts again from the cursor.
            call.close();
            throw error;
        }
    }

    private static void apply(JsonObject change, Map<String, Leader> holders) {
        if (change.get("held") instanceof JsonObject held) {
            String value = new String(Base64.getDecoder().decode(held.get("value").getAsString()), UTF_8);
            long fence = held.get("fence").getAsLong();
            holders.put(id(held), new Leader(value, fence, held.get("client_id").getAsString()));
        } else {
            holders.remove(id(change.getAsJsonObject("ended")));
        }
    }

    private static String id(JsonObject hold) {
        return hold.get("session_id") + "/" + hold.get("request_id");
    }
}
