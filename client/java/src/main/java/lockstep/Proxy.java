package lockstep;

import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse.BodySubscribers;
import java.time.Duration;

/** The address of a proxy, and the time of its latest response. */
final class Proxy {
    private static final Duration PROBE_TIMEOUT = Duration.ofSeconds(5);

    final URI url;
    volatile Deadline lastHeard = Deadline.now();
    private Deadline nextProbe = Deadline.now();

    /** Parses {@code host:port} or a URL. Errors omit an invalid address, which may contain a secret. */
    Proxy(String address, boolean isTls) {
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
    }

    boolean isEncrypted() {
        return url.getScheme().equals("https");
    }

    boolean isLoopback() {
        return url.getHost().matches("(?i)localhost|127(\\.\\d+){3}|\\[::1]");
    }

    /** Asks for a response that does not depend on the cluster, at most once per interval. */
    synchronized void probe(HttpClient http, Duration interval) {
        if (nextProbe.hasPassed()) {
            nextProbe = Deadline.after(interval);
            http.sendAsync(HttpRequest.newBuilder(url.resolve("livez")).timeout(PROBE_TIMEOUT).build(), response -> {
                lastHeard = Deadline.now();
                return BodySubscribers.discarding();
            });
        }
    }
}
