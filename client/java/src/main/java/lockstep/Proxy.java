package lockstep;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.IOException;
import java.net.URI;
import java.time.Duration;
import java.util.concurrent.atomic.AtomicBoolean;
import javax.net.ssl.SSLContext;
import javax.net.ssl.SSLSocketFactory;

/** A configured proxy: its URL, its connections, and whether it still responds. */
final class Proxy {
    private static final Duration PROBE_DELAY = Duration.ofMillis(1_500);
    private static final Duration PROBE_TIMEOUT = Duration.ofSeconds(2);

    final URI url;
    final Pool pool;
    private final AtomicBoolean isProbing = new AtomicBoolean();
    /** The time of the latest reply, or the end of the latest probe. */
    private volatile Deadline lastChecked = Deadline.now();
    private volatile Deadline lastUnansweredProbe = Deadline.now();

    /** Parses {@code host:port} or a URL. Errors omit an invalid address, which may contain a secret. */
    Proxy(String address, SSLContext tls) {
        boolean isTls = tls != null;
        String expected = "a proxy's address (LOCKSTEP_PROXY) must be host:port, http://host:port or https://host:port";
        Arguments.require(address.matches("[^@?#]*"),
            expected + ", without a user, password or query; to authenticate, set LOCKSTEP_TOKEN_FILE");
        boolean isUrl = address.contains("://");
        try {
            url = URI.create((isUrl ? "" : isTls ? "https://" : "http://") + address.replaceAll("/*$", "") + "/");
        } catch (IllegalArgumentException error) {
            throw new IllegalArgumentException(expected);
        }
        boolean hasPort = 0 < url.getPort() && url.getPort() <= 65_535 || isUrl && url.getPort() == -1;
        Arguments.require(url.getHost() != null && hasPort && url.getScheme().matches("https?"), expected);
        Arguments.require(!isTls || isEncrypted(), "TLS is configured, so " + address + " must use https");
        SSLSocketFactory sockets = null;
        if (isEncrypted()) {
            sockets = isTls ? tls.getSocketFactory() : (SSLSocketFactory) SSLSocketFactory.getDefault();
        }
        int defaultPort = isEncrypted() ? 443 : 80;
        String host = url.getHost().replaceAll("[\\[\\]]", "");
        pool = new Pool(host, url.getPort() == -1 ? defaultPort : url.getPort(), sockets);
    }

    boolean isEncrypted() {
        return url.getScheme().equals("https");
    }

    boolean isLoopback() {
        return url.getHost().matches("(?i)localhost|127(\\.\\d+){3}|\\[::1]");
    }

    /** Encodes a request. {@code token} may be null. */
    byte[] post(Method method, String token, String json) {
        String request = head("POST", "v1/" + method.path)
            + (token == null ? "" : "authorization: Bearer " + token + "\r\n")
            + "content-type: application/json\r\ncontent-length: " + json.getBytes(UTF_8).length + "\r\n\r\n" + json;
        return request.getBytes(UTF_8);
    }

    void onReply() {
        lastChecked = Deadline.now();
    }

    /** A long poll is silent even on a healthy proxy, so this starts a probe when nothing else has been heard. */
    boolean isFrozenSince(Deadline pollStart) {
        if (pollStart.max(lastChecked).plus(PROBE_DELAY).hasPassed() && isProbing.compareAndSet(false, true)) {
            Background.POOL.execute(this::probe);
        }
        return pollStart.isBefore(lastUnansweredProbe);
    }

    private String head(String verb, String path) {
        return verb + " " + url.getRawPath() + path + " HTTP/1.1\r\nhost: " + url.getRawAuthority()
            + "\r\nuser-agent: lockstep-java\r\naccept-encoding: identity\r\n";
    }

    private void probe() {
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

    /** Asks for a response that does not depend on the cluster. */
    private boolean responds() throws IOException, InterruptedException {
        Deadline limit = Deadline.after(PROBE_TIMEOUT);
        Connection connection = pool.take(Pool.Priority.CONTROL, "", () -> limit);
        if (connection == null) {
            return false;
        }
        try (var exchange = new Exchange(pool, connection)) {
            exchange.send((head("GET", "livez") + "\r\n").getBytes(UTF_8));
            if (exchange.poll(Deadline.after(PROBE_TIMEOUT), PROBE_TIMEOUT) == null) {
                exchange.fail();
                return false;
            }
            return true;
        }
    }
}
