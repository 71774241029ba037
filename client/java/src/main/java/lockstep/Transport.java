package lockstep;

import java.lang.System.Logger.Level;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.time.Duration;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.Supplier;
import javax.net.ssl.SSLContext;

/** The state that a client's calls share: proxies, connections, credentials and unfinished cleanup. */
final class Transport {
    private static final Duration CLOSE_TIMEOUT = Duration.ofSeconds(5);

    final List<Proxy> proxies;
    final HttpClient requests;
    /** A separate connection pool, so that waiting acquires cannot take the connection of the keep-alives. */
    final HttpClient keepAlives;
    /** How long a first attempt may take. It leaves a keep-alive time to try several proxies within the TTL. */
    final Duration attemptTimeout;
    /** The index of the proxy that answered last. */
    volatile int preferred;
    volatile boolean isClosed;

    private final Supplier<String> token;
    private final Set<CompletableFuture<?>> cleanups = ConcurrentHashMap.newKeySet();
    private final Warnings retries = new Warnings(Duration.ofSeconds(10));
    /** The latest failure, unless a call has succeeded since. */
    private volatile Exception lastFailure;
    private volatile boolean hasSucceeded;

    /** {@code tls} and {@code token} may be null. */
    Transport(List<Proxy> proxies, SSLContext tls, Supplier<String> token, Duration ttl) {
        HttpClient.Builder http = HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1);
        if (tls != null) {
            http.sslContext(tls);
        }
        this.proxies = proxies;
        this.requests = http.executor(Background.POOL).build();
        this.keepAlives = http.build();
        this.token = token;
        this.attemptTimeout = Duration.ofMillis(Math.min(ttl.toMillis() / 6, 2_000));
    }

    HttpRequest request(Proxy proxy, String method, String json) {
        HttpRequest.Builder request = HttpRequest.newBuilder(proxy.url.resolve("v1/" + method));
        if (token != null) {
            request.header("authorization", "Bearer " + token.get());
        }
        return request.header("content-type", "application/json")
            .POST(HttpRequest.BodyPublishers.ofString(json))
            .build();
    }

    void onSuccess(int proxyIndex) {
        preferred = proxyIndex;
        lastFailure = null;
        hasSucceeded = true;
    }

    void onRetry(String method, Exception failure) {
        lastFailure = failure;
        retries.log("retrying " + method + ": " + failure.getMessage());
    }

    /** Whether a rejected token is worth a retry: its file has worked before, and is read again for each request. */
    boolean mayBeRotating() {
        return hasSucceeded && token instanceof TokenFile;
    }

    UnavailableException unavailable() {
        Exception failure = lastFailure;
        String why = failure == null ? "" : "; the last failure was at " + failure.getMessage();
        return new UnavailableException(
            "no answer in time from " + proxies.stream().map(proxy -> proxy.url).toList() + why, failure);
    }

    /** Makes {@link #close} wait for a future. */
    <T> CompletableFuture<T> track(CompletableFuture<T> cleanup) {
        cleanups.add(cleanup);
        cleanup.whenComplete((result, failure) -> cleanups.remove(cleanup));
        return cleanup;
    }

    CompletableFuture<Void> cleanups() {
        return CompletableFuture.allOf(cleanups.toArray(CompletableFuture<?>[]::new));
    }

    void close() {
        Deadline limit = Deadline.after(CLOSE_TIMEOUT);
        // A cleanup can start another before it ends.
        while (!cleanups.isEmpty() && !limit.hasPassed()) {
            Background.await(cleanups(), limit.remaining());
        }
        if (!cleanups.isEmpty()) {
            Background.LOG.log(Level.WARNING, "closed with unconfirmed releases; those locks expire with their TTL");
        }
        isClosed = true;
    }
}
