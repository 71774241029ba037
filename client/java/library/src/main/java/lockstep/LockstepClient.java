package lockstep;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.InvalidPathException;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collection;
import java.util.Collections;
import java.util.HashSet;
import java.util.HexFormat;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.function.BooleanSupplier;
import java.util.function.Supplier;
import java.util.zip.CRC32;
import javax.net.ssl.SSLContext;
import javax.net.ssl.SSLSocketFactory;

/**
 * A client of a Lockstep cluster, through its proxies. Create one per process, and share it between threads. It
 * connects on first use.
 *
 * <pre>{@code
 * try (var client = LockstepClient.create(); var hold = client.lock("/ls/shop/import").acquire()) {
 *     write(row, hold.fence());
 * }
 * }</pre>
 *
 * <p>A lock's name has the form {@code /ls/<namespace>/<segment>...}, with at most 512 bytes. Methods throw
 * {@link IllegalArgumentException} for other names.
 */
public final class LockstepClient implements AutoCloseable {
    final Transport transport;
    final String clientId;
    final Duration ttl;
    final Duration callTimeout;
    final Events events;
    final GraceWarnings graceWarnings = new GraceWarnings();
    final OwnHolds ownHolds = new OwnHolds();
    final Jobs jobs = new Jobs();
    final Sessions sessions = new Sessions(this);
    final ExtraSessions extraSessions = new ExtraSessions(this);
    private final Runnable releaseThreads = Background.retainThreads();

    // Guarded by this mutex.
    private final Mutex mutex = new Mutex();
    private final Set<Election> elections = new HashSet<>();
    private final Set<PartitionWorker> workers = new HashSet<>();
    private volatile Closing closing;
    private volatile boolean isClosed;

    private LockstepClient(Builder settings, List<Proxy> proxies, Supplier<String> token) {
        this.events = new Events(settings.listener);
        this.transport = new Transport(proxies, token, settings.ttl, events);
        this.clientId = settings.clientId;
        this.ttl = settings.ttl;
        this.callTimeout = settings.callTimeout;
    }

    /**
     * Creates a client from the {@linkplain #builder(Map) environment variables}.
     *
     * @return the client
     * @throws IllegalArgumentException if a setting is invalid, or a file cannot be read
     */
    public static LockstepClient create() {
        return builder().build();
    }

    /**
     * Starts a configuration with defaults from the {@linkplain #builder(Map) environment variables}.
     *
     * @return the builder
     */
    public static Builder builder() {
        return builder(System.getenv());
    }

    /**
     * Starts a configuration with defaults from the given variables, instead of the process's environment.
     *
     * @param environment any of {@code LOCKSTEP_PROXY} (comma-separated; default {@code 127.0.0.1:7410}),
     *     {@code LOCKSTEP_KEEP_PROXY_ORDER} ({@code true} or {@code false}), {@code LOCKSTEP_CLUSTER_ID},
     *     {@code LOCKSTEP_TLS_CA}, {@code LOCKSTEP_TLS_CERT}, {@code LOCKSTEP_TLS_KEY}, and {@code LOCKSTEP_TOKEN_FILE}
     *     or else {@code LOCKSTEP_AUTH_TOKEN}
     * @return the builder
     */
    public static Builder builder(Map<String, String> environment) {
        return new Builder(environment);
    }

    /**
     * Escapes any text into exactly one segment of a lock name, as every Lockstep library does. Distinct texts give
     * distinct segments. A name has at most 512 bytes, so hash long texts instead.
     *
     * @param text for example, a user's input
     * @return its UTF-8 bytes, percent-encoded except for ASCII letters, digits and {@code -._~}, or {@code %} if empty
     * @throws IllegalArgumentException if the text has an unpaired surrogate
     */
    public static String escapeSegment(String text) {
        Arguments.unicode("a segment", text);
        var escaped = new StringBuilder();
        for (byte next : text.getBytes(UTF_8)) {
            if (next > 0 && (Character.isLetterOrDigit(next) || "-._~".indexOf(next) >= 0)) {
                escaped.append((char) next);
            } else {
                escaped.append('%').append(HexFormat.of().withUpperCase().toHexDigits(next));
            }
        }
        return text.isEmpty() ? "%" : escaped.toString();
    }

    /**
     * Maps a key to its partition, as every Lockstep library does.
     *
     * @param key for example, a customer's id
     * @param count the number of partitions, from 1 to 1,000
     * @return {@code crc32(key) % count}, for the key's UTF-8 bytes
     * @throws IllegalArgumentException if the count is invalid, or the key has an unpaired surrogate
     */
    public static int partitionOf(String key, int count) {
        Arguments.unicode("a key", key);
        var crc = new CRC32();
        crc.update(key.getBytes(UTF_8));
        return (int) (crc.getValue() % Arguments.partitionCount(count));
    }

    /**
     * Describes an exclusive lock.
     *
     * @param name the lock
     * @return a request, which acquires nothing yet
     */
    public LockRequest lock(String name) {
        return new LockRequest(this, name, "MODE_EXCLUSIVE", 0, "", TimeLimits.NONE);
    }

    /**
     * Describes a reader lock, which admits up to 1,024 readers but no exclusive holder.
     *
     * @param name the lock
     * @return a request, which acquires nothing yet
     */
    public LockRequest sharedLock(String name) {
        return new LockRequest(this, name, "MODE_SHARED", 0, "", TimeLimits.NONE);
    }

    /**
     * Describes one permit of a semaphore.
     *
     * @param name the lock
     * @param permits the number of holders that it admits, from 1 to 65,535
     * @return a request, which acquires nothing yet
     */
    public LockRequest semaphore(String name, int permits) {
        Arguments.require(1 <= permits && permits <= 65_535, "permits must be from 1 to 65535, got " + permits);
        return new LockRequest(this, name, "MODE_SEMAPHORE", permits, "", TimeLimits.NONE);
    }

    /**
     * Describes several exclusive locks, which are acquired in an order that cannot deadlock.
     *
     * @param names at least one lock, of any namespaces. Duplicates count once
     * @return a request, which acquires nothing yet
     */
    public LockSetRequest locks(Collection<String> names) {
        return LockSetRequest.of(this, names, this::lock);
    }

    /**
     * Like {@link #locks}, but describes reader locks.
     *
     * @param names at least one lock
     * @return a request, which acquires nothing yet
     */
    public LockSetRequest sharedLocks(Collection<String> names) {
        return LockSetRequest.of(this, names, this::sharedLock);
    }

    /**
     * Continues a lease that any process acquired, and renews it.
     *
     * @param name the lock
     * @param key the lease's {@link Lease#key()}
     * @param ttl the new duration from now, from 1 s to 24 h. This never shortens the lease
     * @return the lease
     * @throws LockLostException if the lease has ended, or the key is wrong
     * @throws UnavailableException after the call timeout
     * @throws InterruptedException if the thread is interrupted
     */
    public Lease resumeLease(String name, String key, Duration ttl) throws InterruptedException {
        Arguments.name(name);
        Arguments.text("a lease's key", key, 16, 128);
        Arguments.leaseTtl(ttl);
        return events.measure(name, () -> {
            Reply grant = LeaseState.renew(call(Method.RENEW_LEASE, this::isClosed), name, key, ttl);
            // The reply does not state the lease's lock-delay, so assume the longest.
            return new Lease(new LeaseState(this, name, key, grant, TimeLimits.LOCK_DELAY_MAX));
        });
    }

    /**
     * Reads a lock's holders. The read is linearizable.
     *
     * @param name the lock, which may be free
     * @return its state
     * @throws UnavailableException after the call timeout
     * @throws InterruptedException if the thread is interrupted
     */
    public LockInfo get(String name) throws InterruptedException {
        return LockInfo.parse(call(Method.GET_LOCK, this::isClosed).with("name", Arguments.name(name)).send());
    }

    /**
     * Checks whether a token belongs to the holder of an exclusive lock. The hold can end right after the check.
     *
     * @param name the lock
     * @param token the holder's {@link Hold#token()}
     * @return the token's state
     * @throws IllegalArgumentException if the lock is shared or a semaphore, which needs the holder's session
     * @throws UnavailableException after the call timeout
     * @throws InterruptedException if the thread is interrupted
     */
    public TokenInfo check(String name, long token) throws InterruptedException {
        return check(name, token, "");
    }

    /**
     * Checks whether a token belongs to a current hold of a session, in any mode.
     *
     * @param name the lock
     * @param token the holder's {@link Hold#token()}
     * @param session the holder's {@link Hold#session()}
     * @return the token's state
     * @throws IllegalArgumentException if the token or session is malformed
     * @throws UnavailableException after the call timeout
     * @throws InterruptedException if the thread is interrupted
     */
    public TokenInfo check(String name, long token, String session) throws InterruptedException {
        try {
            Reply reply = call(Method.CHECK_TOKEN, this::isClosed).with("name", Arguments.name(name))
                .with("token", token).with("session_id", Arguments.text("a session id", session, 0, 128)).send();
            return new TokenInfo(reply.flag("current"), reply.number("latest_token"), reply.number("fence_floor"));
        } catch (LockstepException error) {
            throw error.hasReason(Reason.INVALID) ? new IllegalArgumentException(error.getMessage(), error) : error;
        }
    }

    /**
     * Follows the holds of a lock.
     *
     * @param name the lock
     * @return a watch, which connects at its first {@link Watch#next()}
     */
    public Watch watch(String name) {
        return new Watch(this, Arguments.name(name), false);
    }

    /**
     * Follows the holds of all locks at or below a path. {@code /ls/a/b} covers {@code /ls/a/b/1}, but not
     * {@code /ls/a/b-old}.
     *
     * @param path a namespace such as {@code /ls/shop}, or a path below one
     * @return a watch, which connects at its first {@link Watch#next()}
     */
    public Watch watchPrefix(String path) {
        return new Watch(this, Arguments.prefix(path), true);
    }

    /**
     * Follows the leader of an election without campaigning.
     *
     * @param name the election's lock
     * @return a watch, which connects at its first {@link LeaderWatch#next()}
     */
    public LeaderWatch observe(String name) {
        return new LeaderWatch(this, name);
    }

    /**
     * Describes a worker in a pool that divides partitions evenly among its live workers.
     *
     * @param name the pool: a lock name of up to 501 bytes. It uses {@code name/members} and {@code name/partitions}
     * @param count the number of partitions, from 1 to 1,000
     * @return a request, which acquires nothing yet
     * @throws IllegalArgumentException if the name or count is invalid
     */
    public PartitionRequest partitions(String name, int count) {
        return new PartitionRequest(this, name, count, "", "");
    }

    /**
     * Follows the owners of a pool's partitions without joining it.
     *
     * @param name the pool
     * @return a watch, which connects at its first {@link PartitionWatch#next()}
     */
    public PartitionWatch observePartitions(String name) {
        return new PartitionWatch(this, name);
    }

    /**
     * Tells all work under this client's locks to stop, and releases each lock once its work has ended.
     *
     * <p>Elections and partition workers are closed first. Then all waits end, new calls are refused, and every hold
     * except a lease reports a loss. A hold that another live thread acquired stays locked until it is closed or garbage
     * collected, or until that thread ends or exits the JVM. Other holds are released at once, and leases stay held.
     *
     * <p>Waits up to 20 s for elections and partition workers, and then up to 2 s for other work and for the cluster.
     * Remaining work finishes the close when it ends, and no connection stays open after that.
     * Any thread may call this, also repeatedly.
     */
    @Override
    public void close() {
        mutex.run(() -> {
            if (closing == null) {
                closing = new Closing(this, releaseThreads);
            }
        });
        List<Election> running = mutex.get(() -> List.copyOf(elections));
        List<PartitionWorker> joined = mutex.get(() -> List.copyOf(workers));
        // A leader or worker keeps its fences and the use of this client while the close waits for it.
        running.forEach(Election::stop);
        joined.forEach(PartitionWorker::stop);
        running.forEach(election -> election.awaitStop(closing.workLimit));
        joined.forEach(worker -> worker.awaitStop(closing.workLimit));
        mutex.run(() -> isClosed = true);
        closing.run();
    }

    /** Whether {@link #close} was called. It may still be waiting for leaders, which can use the client meanwhile. */
    boolean hasCloseBegun() {
        return closing != null;
    }

    boolean hasCloseBegunBefore(Deadline time) {
        return closing != null && closing.begun.isBefore(time);
    }

    /** Frees the calling thread's lost holds of a lock, which shows that their work has ended. */
    void freeLost(String name, Deadline handOver) {
        sessions.in(namespaceOf(name)).forEach(session -> session.freeLost(name, handOver));
    }

    /** Called after the release of a hold that may have kept the close pending. */
    void onWorkEnd(Deadline limit) {
        if (isClosed) {
            closing.onWorkEnd(limit);
        }
    }

    List<Session> sessions() {
        return sessions.all();
    }

    boolean isClosed() {
        return isClosed;
    }

    void checkOpen() {
        refuseIf(isClosed);
    }

    /** Returns a call that does not wait for a lock. */
    Call call(Method method, BooleanSupplier isObsolete) {
        checkOpen();
        return new Call(transport, method, Deadline.after(callTimeout), isObsolete);
    }

    Election start(Election election) {
        mutex.run(() -> {
            refuseIf(hasCloseBegun());
            election.start();
            elections.add(election);
        });
        return election;
    }

    void onElectionEnd(Election election) {
        mutex.run(() -> elections.remove(election));
    }

    PartitionWorker start(PartitionWorker worker) {
        mutex.run(() -> {
            refuseIf(hasCloseBegun());
            worker.start();
            workers.add(worker);
        });
        return worker;
    }

    void onWorkerEnd(PartitionWorker worker) {
        mutex.run(() -> workers.remove(worker));
    }

    private static void refuseIf(boolean isClosed) {
        if (isClosed) {
            throw new IllegalStateException("the client is closed");
        }
    }

    static String namespaceOf(String name) {
        return name.split("/")[2];
    }

    /** The settings of a client. Each replaces the default from the environment. */
    public static final class Builder {
        private List<String> proxies;
        private boolean keepsProxyOrder;
        private String clusterId;
        private Path ca;
        private Path cert;
        private Path key;
        private SSLContext sslContext;
        private Path tokenFile;
        private String token;
        private String clientId = hostName() + "/" + ProcessHandle.current().pid();
        private Duration ttl = Duration.ofSeconds(10);
        private Duration callTimeout = Duration.ofSeconds(10);
        private Listener listener = new Listener() {};

        private Builder(Map<String, String> environment) {
            String addresses = environment.getOrDefault("LOCKSTEP_PROXY", "");
            proxies(addresses.isBlank() ? new String[] {Proxy.DEFAULT_ADDRESS} : addresses.split(",", -1));
            String keepsOrder = environment.getOrDefault("LOCKSTEP_KEEP_PROXY_ORDER", "");
            Arguments.require(keepsOrder.matches("|true|false"),
                "LOCKSTEP_KEEP_PROXY_ORDER must be true or false, got " + Arguments.quote(keepsOrder));
            keepsProxyOrder = keepsOrder.equals("true");
            clusterId = environment.getOrDefault("LOCKSTEP_CLUSTER_ID", "");
            ca = path(environment, "LOCKSTEP_TLS_CA");
            cert = path(environment, "LOCKSTEP_TLS_CERT");
            key = path(environment, "LOCKSTEP_TLS_KEY");
            tokenFile = path(environment, "LOCKSTEP_TOKEN_FILE");
            token = environment.getOrDefault("LOCKSTEP_AUTH_TOKEN", "");
        }

        /**
         * Sets the proxies. The client uses a random one, and moves to another when it fails or stops responding.
         *
         * @param addresses at least one {@code host:port} or URL. An {@code https} URL enables TLS
         * @return this builder
         */
        public Builder proxies(String... addresses) {
            Arguments.require(addresses.length > 0, "at least one proxy is required");
            proxies = Arrays.stream(addresses).map(String::strip).toList();
            return this;
        }

        /**
         * Sets whether the client tries its proxies in the given order, and a name's addresses in the resolver's.
         *
         * @param keep true to start with a sidecar, for example. By default the client shuffles both, so that a fleet
         *     spreads over them
         * @return this builder
         */
        public Builder keepProxyOrder(boolean keep) {
            keepsProxyOrder = keep;
            return this;
        }

        /**
         * Names the cluster that the client expects. A proxy of another cluster executes nothing, and counts as failed.
         *
         * @param id 32 hexadecimal digits, as in {@code lockstep status --json}
         * @return this builder
         */
        public Builder clusterId(String id) {
            clusterId = Arguments.clusterId("clusterId", id);
            return this;
        }

        /**
         * Enables TLS, and trusts these authorities instead of the JVM's.
         *
         * <p>Each new connection reads the TLS files again. While they are unusable, their previous contents apply.
         * Once a call has succeeded, a rejected handshake is retried like an outage.
         *
         * @param file a PEM bundle, such as {@code ca.crt}
         * @return this builder
         */
        public Builder tlsCa(Path file) {
            ca = Objects.requireNonNull(file);
            return this;
        }

        /**
         * Enables TLS, and authenticates with a client certificate. The files are read again as for {@link #tlsCa}.
         *
         * @param certFile the PEM certificate, followed by any intermediates
         * @param keyFile its unencrypted PEM key, in the format PKCS #8, PKCS #1 or SEC 1
         * @return this builder
         */
        public Builder tlsCertificate(Path certFile, Path keyFile) {
            cert = Objects.requireNonNull(certFile);
            key = Objects.requireNonNull(keyFile);
            return this;
        }

        /**
         * Enables TLS with the application's own context, which takes precedence over all TLS files.
         *
         * @param context for example, one that uses a key store. The client never reloads it
         * @return this builder
         */
        public Builder sslContext(SSLContext context) {
            sslContext = Objects.requireNonNull(context);
            return this;
        }

        /**
         * Authenticates with a bearer token. Tokens need TLS, except on loopback.
         *
         * @param secret the token. Surrounding whitespace and a leading byte order mark are ignored
         * @return this builder
         */
        public Builder token(String secret) {
            token = TokenFile.validate(secret, "a token");
            tokenFile = null;
            return this;
        }

        /**
         * Authenticates with a bearer token that can rotate. Tokens need TLS, except on loopback.
         *
         * @param file read for each request. While it is missing or invalid, the previous token is used.
         *     Once it has worked, a rejected token is retried like an outage
         * @return this builder
         */
        public Builder tokenFile(Path file) {
            tokenFile = Objects.requireNonNull(file);
            return this;
        }

        /**
         * Sets the name under which operators and other clients see this client's locks and leases.
         *
         * @param label 1 to 128 bytes. The default is the host name and process id
         * @return this builder
         */
        public Builder clientId(String label) {
            clientId = Arguments.text("a client id", label, 1, 128);
            return this;
        }

        /**
         * Sets how long locks outlast a crash. A lock survives a pause or an outage of up to two thirds of this time.
         * The cluster frees the locks after a further tenth of this time, but at most 1 s.
         *
         * @param duration from 1 s to 60 s. The default is 10 s
         * @return this builder
         */
        public Builder ttl(Duration duration) {
            Arguments.require(Arguments.isBetween(duration, Duration.ofSeconds(1), Duration.ofSeconds(60)),
                "the TTL must be from 1 s to 60 s, got " + duration);
            ttl = duration;
            return this;
        }

        /**
         * Limits the calls that do not wait for a lock, including their retries: a try, a read, a check, a value's
         * update, and a lease's renewal.
         *
         * @param duration a positive time. The default is 10 s
         * @return this builder
         */
        public Builder callTimeout(Duration duration) {
            Arguments.require(duration.compareTo(Duration.ZERO) > 0, "the timeout must be positive, got " + duration);
            callTimeout = duration;
            return this;
        }

        /**
         * Reports wait times, hold times, losses and retries.
         *
         * @param receiver for example, an adapter to the application's metrics
         * @return this builder
         */
        public Builder listener(Listener receiver) {
            listener = Objects.requireNonNull(receiver);
            return this;
        }

        /**
         * Creates the client, without connecting.
         *
         * @return the client
         * @throws IllegalArgumentException if a setting is invalid, a file cannot be read, or a token would be sent
         *     in plaintext to another host
         */
        public LockstepClient build() {
            Log.prepare();
            Supplier<SSLSocketFactory> tls = tls();
            proxies.forEach(Proxy::refuseCredentials);
            List<String> ordered = new ArrayList<>(proxies);
            if (!keepsProxyOrder) {
                Collections.shuffle(ordered);
            }
            if (!clusterId.isEmpty()) {
                Arguments.clusterId("LOCKSTEP_CLUSTER_ID", clusterId);
            }
            List<Proxy> parsed = ordered.stream().map(address -> new Proxy(address, tls, keepsProxyOrder, clusterId)).toList();
            Supplier<String> bearer = bearer();
            for (Proxy proxy : parsed) {
                Arguments.require(bearer == null || proxy.isEncrypted() || proxy.isLoopback(),
                    "a token needs TLS to reach " + proxy.url + "; set LOCKSTEP_TLS_CA, or use an https URL");
            }
            return new LockstepClient(this, parsed, bearer);
        }

        private Supplier<SSLSocketFactory> tls() {
            if (sslContext != null) {
                SSLSocketFactory sockets = sslContext.getSocketFactory();
                return () -> sockets;
            }
            if (ca == null && cert == null && key == null) {
                return null;
            }
            Arguments.require((cert == null) == (key == null), "set both LOCKSTEP_TLS_CERT and LOCKSTEP_TLS_KEY");
            return new TlsFiles(ca, cert, key);
        }

        private Supplier<String> bearer() {
            if (tokenFile != null) {
                return new TokenFile(tokenFile);
            }
            return token.isEmpty() ? null : TokenFile.validate(token, "LOCKSTEP_AUTH_TOKEN")::toString;
        }

        private static Path path(Map<String, String> environment, String variable) {
            String text = environment.getOrDefault(variable, "");
            try {
                return text.isEmpty() ? null : Path.of(text);
            } catch (InvalidPathException quotesTheText) {
                throw new IllegalArgumentException(variable + " must be the path of a file, not its contents");
            }
        }

        /** Avoids {@code InetAddress.getLocalHost}, which can block on DNS. */
        private static String hostName() {
            try {
                return Files.readString(Path.of("/proc/sys/kernel/hostname")).strip();
            } catch (IOException notLinux) {
                return System.getenv().getOrDefault("HOSTNAME", System.getenv().getOrDefault("COMPUTERNAME", "java"));
            }
        }
    }
}
