package lockstep;

import java.net.InetAddress;
import java.net.UnknownHostException;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.regex.Pattern;

/** Resolves one proxy's name. While DNS fails or is silent, it returns the last addresses. */
final class Resolver {
    /** How long after its start a lookup may delay a dial. A later answer serves the next dial. */
    private static final Duration LOOKUP_WAIT = Duration.ofMillis(100);
    private static final Pattern IP_ADDRESS = Pattern.compile("[0-9.]+|.*:.*");

    private record Lookup(CompletableFuture<Void> ended, Deadline waitLimit) {}

    private final String host;
    private final Throttle prefetches = new Throttle(Duration.ofSeconds(5));
    /** Null until a lookup has succeeded. */
    private volatile List<InetAddress> last;

    // Guarded by this mutex.
    private final Mutex mutex = new Mutex();
    /** The latest background lookup, or null. */
    private Lookup lookup;

    Resolver(String host) {
        this.host = host;
    }

    static boolean isIpAddress(String host) {
        return IP_ADDRESS.matcher(host).matches();
    }

    /** Blocks for long, or fails, only if the name has never been resolved. */
    List<InetAddress> resolve() throws UnknownHostException {
        if (last == null) {
            lookUp();
        } else if (!isIpAddress(host)) {
            Lookup current = startLookup();
            Background.await(current.ended(), current.waitLimit());
        }
        return last;
    }

    /** Resolves a name that no dial has needed yet, so that a failover can use it during an outage of DNS. */
    void prefetch() {
        if (last == null && prefetches.takeTurn()) {
            startLookup();
        }
    }

    /** Joins a running lookup, because a silent one occupies its thread and cannot be cancelled. */
    private Lookup startLookup() {
        return mutex.get(() -> {
            if (lookup == null || lookup.ended().isDone()) {
                lookup = new Lookup(CompletableFuture.runAsync(this::refresh, Background.POOL), Deadline.after(LOOKUP_WAIT));
            }
            return lookup;
        });
    }

    private void refresh() {
        try {
            lookUp();
        } catch (UnknownHostException outage) {
            // The last addresses stay. Without any, a dial reports the failure.
        }
    }

    private void lookUp() throws UnknownHostException {
        last = List.of(InetAddress.getAllByName(host));
    }
}
