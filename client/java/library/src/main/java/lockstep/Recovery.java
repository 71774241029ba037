package lockstep;

import java.io.IOException;
import java.net.InetAddress;
import java.net.SocketTimeoutException;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.Executor;

/**
 * Takes over a failed exchange, and finds out in the background which of the proxy's connections to drop.
 *
 * <p>A timeout or an error reply may only mean that a cell is slow, and handshakes would then add to the load. The
 * proxy's probes wait for no cell, so they decide.
 */
final class Recovery {
    private static final Duration LATE_REPLY_TIMEOUT = Duration.ofSeconds(10);
    private static final int LATE_READERS_MAX = 8;

    private final Proxy proxy;
    private final Pool pool;
    private final Executor lateReaders = Background.boundedPool(LATE_READERS_MAX);
    /** Error replies can be immediate, and each check probes all idle connections. */
    private final Throttle errorChecks = new Throttle(Duration.ofSeconds(1));
    /** Limits the handshakes while no proxy is ready. */
    private final Throttle trials = new Throttle(Duration.ofSeconds(5));

    Recovery(Proxy proxy) {
        this.proxy = proxy;
        this.pool = proxy.pool;
    }

    /** After an I/O error. If another thread has aborted the exchange, the error says nothing about the proxy. */
    void onBroken(Exchange exchange) {
        if (exchange.abort()) {
            suspect(exchange);
        }
    }

    /** After a timeout before the reply began. The connection is reused if the reply still arrives. */
    void onSilence(Exchange exchange) {
        suspect(exchange);
        keepForLateReply(exchange);
    }

    /** Returns the connection to the pool if the reply still arrives, and otherwise drops it. */
    void keepForLateReply(Exchange exchange) {
        Deadline limit = Deadline.after(LATE_REPLY_TIMEOUT);
        lateReaders.execute(() -> readLateReply(exchange, limit));
    }

    /** After a reply which suggests that another proxy would do better. */
    void onUnavailable(Exchange exchange) {
        pool.avoid(exchange.connection.address);
        exchange.close();
        if (errorChecks.takeTurn()) {
            check(exchange.connection.address, Deadline.now());
        }
    }

    /** After a reply from another cluster's proxy. Behind a TCP balancer, only a new connection can reach another one. */
    void onWrongCluster(Exchange exchange) {
        pool.slowDials();
        pool.avoid(exchange.connection.address);
        exchange.abort();
    }

    private void suspect(Exchange failed) {
        pool.avoid(failed.connection.address);
        check(failed.connection.address, failed.sent.deadline());
    }

    private void readLateReply(Exchange exchange, Deadline limit) {
        try (exchange) {
            exchange.poll(limit, Proxy.PROBE_TIMEOUT);
        } catch (IOException broken) {
            // Closing an incomplete exchange drops its connection.
        }
    }

    /** Probes the idle connections to an address that have not worked since the given time. */
    private void check(InetAddress address, Deadline since) {
        List<Connection> suspects = pool.takeIdle(address, since);
        if (!suspects.isEmpty()) {
            Background.POOL.execute(() -> probeEach(address, suspects));
        }
    }

    /** Returns the connections that respond to the pool. A NAT forgets many together, so one silence drops the rest. */
    private void probeEach(InetAddress address, List<Connection> suspects) {
        boolean isCutOff = false;
        for (int i = 0; i < suspects.size(); i++) {
            try (var probe = new Exchange(pool, suspects.get(i))) {
                isCutOff |= !isReady(probe);
            } catch (SocketTimeoutException silent) {
                suspects.subList(i, suspects.size()).forEach(pool::discard);
                break;
            } catch (IOException broken) {
                // Closing the probe has dropped this one.
            }
        }
        if (isCutOff && trials.takeTurn()) {
            tryNewConnection(address);
        }
    }

    /** Behind a TCP balancer, only a new connection can get away from a proxy that is cut off from the cluster. */
    private void tryNewConnection(InetAddress cutOff) {
        try (var trial = new Exchange(pool, pool.takeNew())) {
            if (isReady(trial)) {
                pool.retire(other -> other != trial.connection && other.address.equals(cutOff));
            }
        } catch (IOException error) {
            // No better proxy is known, so the connections stay.
        }
    }

    private boolean isReady(Exchange probe) throws IOException {
        return proxy.probe(probe, "readyz") == 200;
    }
}
