package lockstep;

import java.io.IOException;
import java.net.ConnectException;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.time.Duration;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Collections;
import java.util.Comparator;
import java.util.Deque;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import java.util.TreeSet;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.function.Predicate;
import java.util.function.Supplier;
import javax.net.ssl.SSLSocketFactory;

/**
 * The connections to all addresses of one proxy's name.
 *
 * <p>A dial belongs to the pool, so no call's timeout discards a handshake. Only a few run at once, and the most urgent
 * waiter gets the next connection, whether new or returned. Ordinary calls, which can occupy a connection for a long
 * time, never take the last idle one. Lock names take turns, so that the waiters for one lock do not delay another.
 */
final class Pool {
    /** In order of urgency. */
    enum Priority { RENEWAL, CONTROL, ORDINARY }

    private static final int DIALS_MAX = 4;
    /** A dial that takes longer may never finish. It continues, but one more may start, preferably elsewhere. */
    private static final Duration SLOW_DIAL = Duration.ofSeconds(1);
    private static final Duration EXTRA_DIAL_INTERVAL_MAX = Duration.ofSeconds(4);
    private static final Duration DIAL_TIMEOUT = Duration.ofSeconds(20);
    /** Below the usual idle timeouts of balancers. */
    private static final Duration IDLE_TIMEOUT = Duration.ofSeconds(25);
    /** How long dials wait for the connections that are being probed, which usually saves their handshakes. */
    private static final Duration DIAL_PAUSE = Duration.ofMillis(100);
    private static final Duration SPACED_DIAL_INTERVAL = Duration.ofMillis(250);

    private record Waiter(Priority priority, String name, long round, long arrival, CompletableFuture<Connection> result) {}

    private final String host;
    private final int port;
    private final Resolver resolver;
    private final Supplier<SSLSocketFactory> tls;
    private volatile Deadline lastProgress = Deadline.now();

    // Guarded by this lock.
    private final CombiningLock lock = new CombiningLock();
    private final AddressOrder order;
    private final TreeSet<Waiter> waiters = new TreeSet<>(
        Comparator.comparing(Waiter::priority).thenComparingLong(Waiter::round).thenComparingLong(Waiter::arrival));
    /** Only for ordinary waiters. */
    private final Rounds rounds = new Rounds();
    /** The newest is last. */
    private final Deque<Connection> dialing = new ArrayDeque<>();
    private final Set<Connection> busy = new HashSet<>();
    /** The most recently used is last. */
    private final List<Connection> idle = new ArrayList<>();
    /** The most recently failed is last. */
    private final List<InetAddress> failed = new ArrayList<>();
    /** Failed addresses that get no calls until a dial finds no better one. */
    private final Set<InetAddress> avoided = new HashSet<>();
    /** The unused connections to those addresses. */
    private final List<Connection> parked = new ArrayList<>();
    private boolean hasSeveralAddresses;
    private Deadline dialPauseEnd = Deadline.now();
    private Deadline slowDialsEnd = Deadline.now();
    private long arrivals;
    private boolean isClosed;

    /** {@code tls} is null for plaintext. */
    Pool(String host, int port, Supplier<SSLSocketFactory> tls, AddressOrder order) {
        this.host = host;
        this.port = port;
        this.resolver = new Resolver(host);
        this.tls = tls;
        this.order = order;
    }

    /** When a connection last became available. */
    Deadline lastProgress() {
        return lastProgress;
    }

    /** Waits for a connection, or returns null at a deadline, which may move. Throws the error of a failed dial. */
    Connection take(Priority priority, String name, Supplier<Deadline> until)
            throws IOException, InterruptedException {
        while (true) {
            Connection connection = await(priority, name, until);
            try {
                if (connection == null || connection.isUsable()) {
                    return connection;
                }
            } catch (IOException error) {
                discard(connection);
                avoid(connection.address);
                throw error;
            }
            discard(connection);
        }
    }

    /** Opens a connection on this thread, for the caller alone. */
    Connection takeNew() throws IOException {
        List<InetAddress> addresses = resolver.resolve();
        var connection = new Connection();
        lock.run(() -> {
            connection.address = choose(addresses);
            busy.add(connection);
            if (isClosed) {
                connection.close();
            }
        });
        var timeout = Background.at(Deadline.after(DIAL_TIMEOUT), connection::close);
        try {
            open(connection, connection.address);
            return connection;
        } catch (IOException | RuntimeException error) {
            discard(connection);
            throw error;
        } finally {
            timeout.cancel(false);
        }
    }

    /** Takes the unused connections to an address that have not worked since the given time, newest first. */
    List<Connection> takeIdle(InetAddress address, Deadline since) {
        return lock.get(() -> {
            List<Connection> taken = removeUnused(other -> other.address.equals(address) && other.since.isBefore(since));
            Collections.reverse(taken);
            busy.addAll(taken);
            if (!taken.isEmpty()) {
                beginDialPause(DIAL_PAUSE);
            }
            return taken;
        });
    }

    /** Spaces out the dials for a while, because their connections may be useless. */
    void slowDials() {
        lock.post(() -> {
            slowDialsEnd = Deadline.after(SPACED_DIAL_INTERVAL.multipliedBy(4));
            beginDialPause(SPACED_DIAL_INTERVAL);
        });
    }

    private void beginDialPause(Duration time) {
        if (dialPauseEnd.hasPassed()) {
            dialPauseEnd = Deadline.after(time);
            Background.at(dialPauseEnd, () -> lock.post(this::dispatch));
        }
    }

    void put(Connection connection) {
        lock.post(() -> {
            dialing.remove(connection);
            busy.remove(connection);
            if (connection.isRetired) {
                connection.close();
            } else if (!connection.isClosed()) {
                lastProgress = Deadline.now();
                connection.since = lastProgress;
                store(connection);
            }
            dispatch();
        });
    }

    void discard(Connection connection) {
        connection.close();
        lock.post(() -> busy.remove(connection));
    }

    /** Closes connections as soon as they are unused. */
    void retire(Predicate<Connection> shouldRetire) {
        lock.run(() -> {
            busy.stream().filter(shouldRetire).forEach(connection -> connection.isRetired = true);
            closeIdle(shouldRetire);
        });
    }

    /** Retires the connections that were opened before the TLS files changed. Returns whether the given one was. */
    boolean retireOutdated(Connection rejected) {
        SSLSocketFactory current = tls == null ? null : tls.get();
        retire(connection -> connection.tlsSockets != current);
        return rejected.tlsSockets != current;
    }

    /** Makes later calls prefer another address. The connections stay open, because that one may be no better. */
    void avoid(InetAddress address) {
        lock.run(() -> {
            demote(address);
            if (hasSeveralAddresses && avoided.add(address)) {
                regroup();
            }
        });
    }

    /** Applies the timeouts, and resolves the name of a proxy that has not been used yet. */
    void onTick() {
        lock.run(() -> {
            if (!isClosed) {
                resolver.prefetch();
            }
            dialing.stream().filter(dial -> dial.since.plus(DIAL_TIMEOUT).hasPassed()).forEach(Connection::close);
            closeIdle(connection -> connection.since.plus(IDLE_TIMEOUT).hasPassed());
        });
    }

    boolean needsTicks() {
        return lock.get(() -> !isClosed && !(dialing.isEmpty() && busy.isEmpty() && idle.isEmpty() && parked.isEmpty()));
    }

    void close() {
        lock.run(() -> {
            isClosed = true;
            dialing.forEach(Connection::close);
            busy.forEach(Connection::close);
            closeIdle(connection -> true);
        });
    }

    private Connection await(Priority priority, String name, Supplier<Deadline> until)
            throws IOException, InterruptedException {
        Waiter waiter = lock.get(() -> enqueue(priority, name));
        Connection connection = null;
        try {
            connection = Parking.await(waiter.result(), until) ? waiter.result().get() : null;
            return connection;
        } catch (ExecutionException error) {
            throw (IOException) error.getCause();
        } finally {
            if (connection == null) {
                lock.run(() -> dequeue(waiter));
                waiter.result().thenAccept(this::put);
            }
        }
    }

    private void dequeue(Waiter waiter) {
        waiters.remove(waiter);
        rounds.leave(waiter.name(), waiter.round());
    }

    private Waiter enqueue(Priority priority, String name) {
        long round = priority == Priority.ORDINARY ? rounds.join(name) : 0;
        var waiter = new Waiter(priority, name, round, arrivals++, new CompletableFuture<>());
        waiters.add(waiter);
        dispatch();
        return waiter;
    }

    /** Hands idle connections to waiters, and dials for the remaining ones. */
    private void dispatch() {
        if (isClosed) {
            failWaiters(new IOException("the client is closed"));
        }
        while (!waiters.isEmpty() && idle.size() > reserve(waiters.first())) {
            Waiter waiter = waiters.first();
            dequeue(waiter);
            rounds.onServed(waiter.round());
            // Using the newest lets a surplus expire. Renewals use the one before it, which keeps the reserve open.
            int depth = waiter.priority() == Priority.RENEWAL ? 2 : 1;
            Connection connection = idle.remove(Math.max(0, idle.size() - depth));
            busy.add(connection);
            waiter.result().complete(connection);
        }
        while (!waiters.isEmpty() && dialPauseEnd.hasPassed() && shouldDial()) {
            var connection = new Connection();
            Background.POOL.execute(() -> dial(connection));
            dialing.add(connection);
            if (!slowDialsEnd.hasPassed()) {
                beginDialPause(SPACED_DIAL_INTERVAL);
            }
        }
    }

    /** The number of idle connections that a waiter must leave to more urgent calls. */
    private static int reserve(Waiter waiter) {
        return waiter.priority() == Priority.ORDINARY ? 1 : 0;
    }

    private boolean shouldDial() {
        int missing = waiters.size() + reserve(waiters.last()) - idle.size();
        return dialing.size() < Math.min(missing, DIALS_MAX) || nextExtraDial().hasPassed();
    }

    /** The interval doubles while nothing progresses, because the cause may be a lack of CPU time at either end. */
    private Deadline nextExtraDial() {
        Deadline stalledSince = dialing.getFirst().since.max(lastProgress);
        Deadline newest = dialing.getLast().since;
        Duration stalledFor = Duration.ofNanos(newest.nanos() - stalledSince.nanos());
        return newest.plus(stalledFor).max(newest.plus(SLOW_DIAL)).min(newest.plus(EXTRA_DIAL_INTERVAL_MAX));
    }

    private static boolean isSlow(Connection dial) {
        return dial.since.plus(SLOW_DIAL).hasPassed();
    }

    private void dial(Connection connection) {
        try {
            List<InetAddress> addresses = resolver.resolve();
            InetAddress address = lock.get(() -> choose(addresses));
            if (lock.get(() -> reuseParked(address))) {
                connection.close();
            } else {
                open(connection, address);
            }
            put(connection);
        } catch (IOException | RuntimeException error) {
            String why = connection.isClosed() ? "timed out" : explain(error, connection.address, port);
            connection.close();
            lock.run(() -> onDialFailure(connection, new IOException("cannot connect: " + why, error)));
        }
    }

    /** The dials to one address back off together, because the pool keeps adding some while none is answered. */
    private void open(Connection connection, InetAddress address) throws IOException {
        Deadline silentSince = lock.get(() -> dialing.stream()
            .filter(dial -> dial.isConnectingTo(address))
            .map(dial -> dial.since)
            .reduce(Deadline.now(), Deadline::min));
        connection.open(host, new InetSocketAddress(address, port), tls, silentSince);
    }

    /** Describes a failed dial. {@code address} is null if the proxy's name was not resolved. */
    static String explain(Exception error, InetAddress address, int port) {
        String why = String.valueOf(error.getMessage());
        // The kernel's connect timeout is also a ConnectException.
        boolean isRefused = error instanceof ConnectException && why.startsWith("Connection refused");
        if (isRefused && Proxy.DEFAULT_ADDRESS.equals(address.getHostAddress() + ":" + port)) {
            return why + "; for local development, start a cluster with `lockstep dev`";
        }
        return why;
    }

    /** Stops avoiding an address. Returns whether its open connections make a dial unnecessary. */
    private boolean reuseParked(InetAddress address) {
        if (avoided.remove(address)) {
            regroup();
        }
        return waiters.isEmpty() && idle.stream().anyMatch(connection -> connection.address.equals(address));
    }

    /** Prefers the address with the fewest slow dials, and then the one that has not failed for longest. */
    private InetAddress choose(List<InetAddress> addresses) {
        hasSeveralAddresses = addresses.size() > 1;
        failed.retainAll(addresses);
        Comparator<InetAddress> bySlowDials = Comparator.comparingLong(
            address -> dialing.stream().filter(dial -> isSlow(dial) && address.equals(dial.address)).count());
        return Collections.min(order.arrange(addresses), bySlowDials.thenComparingInt(failed::indexOf));
    }

    private void onDialFailure(Connection dial, IOException error) {
        dialing.remove(dial);
        if (dial.address != null) {
            demote(dial.address);
        }
        boolean wasOvertaken = isSlow(dial) && dial.since.isBefore(lastProgress);
        if (!wasOvertaken) {
            failWaiters(error);
            avoided.clear();
        }
        regroup();
    }

    private void failWaiters(IOException error) {
        waiters.forEach(waiter -> waiter.result().completeExceptionally(error));
        waiters.clear();
    }

    private void demote(InetAddress address) {
        failed.remove(address);
        failed.add(address);
    }

    private void closeIdle(Predicate<Connection> shouldClose) {
        removeUnused(shouldClose).forEach(Connection::close);
        dispatch();
    }

    /** Applies a change of the avoided addresses. */
    private void regroup() {
        removeUnused(connection -> true).forEach(this::store);
        dispatch();
    }

    private void store(Connection connection) {
        if (avoided.contains(connection.address)) {
            parked.add(connection);
        } else {
            idle.add(connection);
        }
    }

    private List<Connection> removeUnused(Predicate<Connection> shouldRemove) {
        List<Connection> removed = new ArrayList<>();
        for (List<Connection> unused : List.of(parked, idle)) {
            List<Connection> matches = unused.stream().filter(shouldRemove).toList();
            unused.removeAll(Set.copyOf(matches));
            removed.addAll(matches);
        }
        return removed;
    }
}
