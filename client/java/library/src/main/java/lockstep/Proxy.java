package lockstep;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.IOException;
import java.net.SocketTimeoutException;
import java.net.URI;
import java.time.Duration;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Supplier;
import java.util.regex.Pattern;
import javax.net.ssl.SSLSocketFactory;

/** A configured proxy: its URL, its connections, and whether it still responds. */
final class Proxy {
    static final String DEFAULT_ADDRESS = "127.0.0.1:7410";
    static final String PORT_HINT =
        "check that LOCKSTEP_PROXY names a proxy (usually port 7410), and not a node's client port (usually 7400)";
    static final Duration PROBE_TIMEOUT = Duration.ofSeconds(2);
    private static final Duration PROBE_DELAY = Duration.ofMillis(1_500);
    private static final String EXPECTED =
        "a proxy's address (LOCKSTEP_PROXY) must be host:port, http://host:port or https://host:port";
    /** A port, a scheme or a quote. Text without any may be a secret in the wrong variable. */
    private static final Pattern SIGN_OF_ADDRESS = Pattern.compile(":\\d|://|[\"']");

    final URI url;
    final Pool pool;
    final Recovery recovery;
    final boolean hasTlsFiles;
    private final String host;
    /** Empty if any cluster will do. */
    private final String clusterId;
    private final AtomicBoolean isProbing = new AtomicBoolean();
    /** The time of the latest reply, or the end of the latest probe. */
    private volatile Deadline lastChecked = Deadline.now();
    private volatile Deadline lastUnansweredProbe = Deadline.now();
    /** Null before the first reply. */
    private volatile Deadline lastReply;
    private volatile boolean isUnready;

    /** Parses {@code host:port} or a URL. The address must have passed {@link #refuseCredentials}. */
    Proxy(String address, Supplier<SSLSocketFactory> tls, boolean keepsOrder, String clusterId) {
        this.clusterId = clusterId;
        boolean isTls = tls != null;
        String expected = EXPECTED + (SIGN_OF_ADDRESS.matcher(address).find() ? ", got " + Arguments.quote(address) : "");
        // URI rejects a double quote, but allows these in a path.
        Arguments.require(address.matches("[^'\\p{Cs}]*"), expected);
        boolean isUrl = address.contains("://");
        try {
            url = URI.create((isUrl ? "" : isTls ? "https://" : "http://") + address.replaceAll("/*$", "") + "/");
        } catch (IllegalArgumentException error) {
            throw new IllegalArgumentException(expected);
        }
        // URI finds no host or port if the name has an underscore, as Docker Compose's names can.
        URI parsed = URI.create(url.toString().replace('_', 'x'));
        int port = parsed.getPort();
        boolean hasPort = 0 < port && port <= 65_535 || isUrl && port == -1;
        boolean isHttp = url.isAbsolute() && url.getScheme().matches("https?");
        Arguments.require(parsed.getHost() != null && hasPort && isHttp, expected);
        Arguments.require(!isTls || isEncrypted(), "TLS is configured, so " + address + " must use https");
        Supplier<SSLSocketFactory> sockets = tls;
        if (isEncrypted() && !isTls) {
            var standard = (SSLSocketFactory) SSLSocketFactory.getDefault();
            sockets = () -> standard;
        }
        hasTlsFiles = tls instanceof TlsFiles;
        int defaultPort = isEncrypted() ? 443 : 80;
        host = url.getRawAuthority().substring(0, parsed.getHost().length()).replaceAll("[\\[\\]]", "");
        pool = new Pool(host, port == -1 ? defaultPort : port, sockets, new AddressOrder(keepsOrder));
        recovery = new Recovery(this);
    }

    /** Call this for all addresses before parsing any, because a comma in a password splits it over two. */
    static void refuseCredentials(String address) {
        Arguments.require(address.matches("[^@?#]*"),
            EXPECTED + ", without a user, password or query; to authenticate, set LOCKSTEP_TOKEN_FILE");
    }

    boolean isEncrypted() {
        return url.getScheme().equals("https");
    }

    boolean isLoopback() {
        return host.matches("(?i)localhost|127(\\.\\d+){3}|::1");
    }

    /** Encodes a request. {@code token} may be null. */
    byte[] post(String path, String token, String json) {
        String request = head("POST", "v1/" + path)
            + (token == null ? "" : "authorization: Bearer " + token + "\r\n")
            + (clusterId.isEmpty() ? "" : "lockstep-cluster-id: " + clusterId + "\r\n")
            + "content-type: application/json\r\ncontent-length: " + json.getBytes(UTF_8).length + "\r\n\r\n" + json;
        return request.getBytes(UTF_8);
    }

    /** Returns the status of one of the proxy's probes, which it answers without asking the cluster. */
    int probe(Exchange exchange, String path) throws IOException {
        return probe(exchange, path, Deadline.after(PROBE_TIMEOUT));
    }

    int probe(Exchange exchange, String path, Deadline limit) throws IOException {
        exchange.send((head("GET", path) + "\r\n").getBytes(UTF_8));
        Reply reply = exchange.poll(limit, PROBE_TIMEOUT);
        if (reply == null) {
            throw new SocketTimeoutException("no response");
        }
        return reply.status();
    }

    /** Whether any call has had an HTTP response from this address. */
    boolean hasReplied() {
        return lastReply != null;
    }

    boolean isSilentSince(Deadline time) {
        return !hasReplied() || lastReply.isBefore(time);
    }

    void onReply() {
        lastReply = Deadline.now();
        lastChecked = lastReply;
    }

    /** A long poll is silent even on a healthy proxy, so this starts a probe when nothing else has been heard. */
    boolean isFrozenSince(Deadline pollStart) {
        if (pollStart.max(lastChecked).plus(PROBE_DELAY).hasPassed() && isProbing.compareAndSet(false, true)) {
            Background.POOL.execute(this::checkLiveness);
        }
        return pollStart.isBefore(lastUnansweredProbe);
    }

    /** Whether the latest answer to such a probe had the status 503. */
    boolean isUnready() {
        return isUnready;
    }

    private String head(String verb, String path) {
        return verb + " " + url.getRawPath() + path + " HTTP/1.1\r\nhost: " + url.getRawAuthority()
            + "\r\nuser-agent: lockstep-java\r\naccept-encoding: identity\r\n";
    }

    private void checkLiveness() {
        try {
            if (!responds()) {
                lastUnansweredProbe = Deadline.now();
            }
        } catch (IOException | InterruptedException error) {
            // A proxy that refuses or closes connections is not frozen, and ends its long polls itself.
        } finally {
            lastChecked = Deadline.now();
            isProbing.set(false);
        }
    }

    private boolean responds() throws IOException, InterruptedException {
        Deadline limit = Deadline.after(PROBE_TIMEOUT);
        Connection connection = pool.take(Pool.Priority.CONTROL, "", () -> limit);
        if (connection == null) {
            return false;
        }
        var exchange = new Exchange(pool, connection);
        try {
            isUnready = probe(exchange, "readyz") == 503;
            return true;
        } catch (SocketTimeoutException silent) {
            recovery.onBroken(exchange);
            return false;
        } finally {
            exchange.close();
        }
    }
}
