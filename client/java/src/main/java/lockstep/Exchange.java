package lockstep;

import java.io.IOException;
import java.time.Duration;
import java.util.concurrent.atomic.AtomicBoolean;

/**
 * One HTTP request on a pooled connection, and its replies: a single JSON body, or a stream of server-sent events.
 * The calling thread does the I/O. Another thread may only {@link #abort} it.
 */
final class Exchange implements AutoCloseable {
    private final Pool pool;
    private final Connection connection;
    private final Validity sent = Validity.endingNow();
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
        return Reply.parse(response.status(), response.readEvent(), sent).withStatusOfEvent();
    }

    boolean isStream() {
        return response.isStream();
    }

    /** Ends the exchange after its connection broke or went silent. */
    void fail() {
        if (ownsConnection.getAndSet(false)) {
            pool.onFailure(connection, sent.deadline());
        }
    }

    /** Ends the exchange after a reply which suggests that another address would do better. */
    void closeAndAvoid() {
        close();
        pool.avoid(connection.address);
    }

    void abort() {
        if (ownsConnection.getAndSet(false)) {
            pool.discard(connection);
        }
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
