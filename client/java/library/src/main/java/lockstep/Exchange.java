package lockstep;

import java.io.IOException;
import java.time.Duration;
import java.util.concurrent.atomic.AtomicBoolean;

/**
 * One HTTP request on a pooled connection, and its replies: a single JSON body, or a stream of server-sent events.
 * The calling thread does the I/O. Another thread may only {@link #abort} it.
 */
final class Exchange implements AutoCloseable {
    final Connection connection;
    final Validity sent = Validity.endingNow();
    private final Pool pool;
    /** Keeps a late abort from closing a connection that already serves another call. */
    private final AtomicBoolean ownsConnection = new AtomicBoolean(true);
    private Response response;

    Exchange(Pool pool, Connection connection) {
        this.pool = pool;
        this.connection = connection;
    }

    void send(byte[] request) throws IOException {
        connection.write(request);
    }

    /** Returns the next reply, or null if none has begun by {@code until}. The timeout applies to the rest of it. */
    Reply poll(Deadline until, Duration readTimeout) throws IOException {
        if (!connection.awaitInput(until.remaining())) {
            return null;
        }
        connection.setReadTimeout(readTimeout);
        if (response == null) {
            response = new Response(connection);
        }
        if (!response.isStream()) {
            return Reply.parse(response.status(), response.readBody(), sent);
        }
        return Reply.parse(response.status(), response.readEvent(), sent).withOwnStatus();
    }

    boolean isStream() {
        return response.isStream();
    }

    /** Returns false if the exchange had already ended. */
    boolean abort() {
        boolean wasOpen = ownsConnection.getAndSet(false);
        if (wasOpen) {
            pool.discard(connection);
        }
        return wasOpen;
    }

    @Override
    public void close() {
        if (response == null || !response.allowsReuse()) {
            abort();
        } else if (ownsConnection.getAndSet(false)) {
            pool.put(connection);
        }
    }
}
