package lockstep;

import java.io.IOException;
import java.net.InetSocketAddress;
import java.nio.channels.AsynchronousCloseException;
import java.nio.channels.SocketChannel;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.locks.LockSupport;

/**
 * Opens sockets until one connects, and closes the others. A balancer may route each to another host, whereas the
 * kernel's retransmissions all go to the same one. See docs/design/http-clients.md.
 *
 * <p>The first socket stays open in case the path is only slow, and only its failure ends the race. The sockets are
 * polled, because a selector needs two more descriptors, which a process at its limit does not have.
 */
final class ConnectRace {
    /** The mean time between two sockets, until {@link #BACKOFF_AFTER}. */
    private static final long INTERVAL_MS = 250;
    private static final Duration BACKOFF_AFTER = Duration.ofSeconds(3);
    private static final long BACKOFF_INTERVAL_MS = 2_000;
    /** Another socket replaces the second oldest. */
    private static final int SOCKETS_MAX = 3;
    private static final long POLL_NANOS_MIN = 100_000;
    private static final long POLL_NANOS_MAX = 25_000_000;

    /** The oldest is first. */
    private final List<SocketChannel> sockets = new ArrayList<>();
    private volatile boolean isCancelled;

    /** Returns a connected channel in non-blocking mode. The time until the backoff counts from {@code silentSince}. */
    SocketChannel run(InetSocketAddress target, Deadline silentSince) throws IOException {
        try {
            SocketChannel winner = awaitWinner(target, silentSince.plus(BACKOFF_AFTER));
            sockets.remove(winner);
            return winner;
        } finally {
            sockets.forEach(ConnectRace::close);
            sockets.clear();
        }
    }

    /** Makes {@link #run} fail. Any thread may call it. */
    void cancel() {
        isCancelled = true;
    }

    static void close(SocketChannel socket) {
        try {
            socket.close();
        } catch (IOException error) {
            // The descriptor is freed regardless.
        }
    }

    private SocketChannel awaitWinner(InetSocketAddress target, Deadline backoffStart) throws IOException {
        Deadline nextSocket = scheduleSocket(backoffStart);
        long pollNanos = POLL_NANOS_MIN;
        open(target);
        while (!isCancelled && !Thread.currentThread().isInterrupted()) {
            for (SocketChannel socket : sockets) {
                if (hasConnected(socket)) {
                    return socket;
                }
            }
            if (nextSocket.hasPassed()) {
                openExtra(target);
                nextSocket = scheduleSocket(backoffStart);
            }
            LockSupport.parkNanos(pollNanos);
            pollNanos = Math.min(pollNanos + pollNanos / 4, POLL_NANOS_MAX);
        }
        throw new AsynchronousCloseException();
    }

    private void open(InetSocketAddress target) throws IOException {
        SocketChannel socket = SocketChannel.open();
        sockets.add(socket);
        socket.configureBlocking(false);
        socket.connect(target);
    }

    private void openExtra(InetSocketAddress target) {
        if (sockets.size() == SOCKETS_MAX) {
            close(sockets.remove(1));
        }
        try {
            open(target);
        } catch (IOException error) {
            // The other sockets may still connect.
        }
    }

    private boolean hasConnected(SocketChannel socket) throws IOException {
        try {
            return socket.finishConnect();
        } catch (IOException error) {
            if (socket == sockets.get(0)) {
                throw error;
            }
            return false;
        }
    }

    private static Deadline scheduleSocket(Deadline backoffStart) {
        long intervalMs = backoffStart.hasPassed() ? BACKOFF_INTERVAL_MS : INTERVAL_MS;
        double jitter = ThreadLocalRandom.current().nextDouble(0.8, 1.2);
        return Deadline.after(Duration.ofMillis(Math.round(intervalMs * jitter)));
    }
}
