package lockstep;

import static java.time.Duration.ofSeconds;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNotNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.lang.ProcessBuilder.Redirect;
import java.net.InetSocketAddress;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;
import lockstep.testing.TestServer;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.io.TempDir;

/** Credentials, their errors and the use of resources, against a node with TLS and a policy. */
@Timeout(60)
class SecurityTest {
    private static final String JAVA_HOME = System.getProperty("java.home");

    @TempDir
    static Path directory;
    private static Process node;
    private static String endpoint;
    private static String proxy;
    private static String token;

    @BeforeAll
    static void startNode() throws Exception {
        for (String command : List.of("cert ca test", "cert node db --host 127.0.0.17 --host shop_proxy_1",
            "cert client shop", "cert ca test --dir foreign", "cert client shop --dir foreign",
            "token create unknown.token")) {
            run(command);
        }
        endpoint = "127.0.0.17:" + ReadmeTest.freePort();
        proxy = "127.0.0.17:" + ReadmeTest.freePort();
        Files.writeString(directory.resolve("node.toml"), """
            data = "data"
            name = "db"
            tls = { ca = "certs/ca.crt", cert = "certs/db.crt", key = "certs/db.key" }
            cluster.members = [{ name = "db", client = "%s", peer = "127.0.0.17:%s" }]
            cluster.cells = 1
            cluster.segment_mib = 4
            proxy.listen = "%s"
            """.formatted(endpoint, ReadmeTest.freePort(), proxy));
        Files.writeString(directory.resolve("policy.toml"), """
            principals."token:shop".tokens = ["%s"]
            principals."token:small" = { tokens = ["%s"], max_sessions = 2 }
            namespaces.shop.lock = ["token:shop", "token:small"]
            namespaces.full = { lock = ["token:shop"], max_locks = 0 }
            """.formatted(run("token create shop.token"), run("token create small.token")));
        token = Files.readString(directory.resolve("shop.token"));
        node = lockstep("serve --config node.toml");
        String options = " --timeout 30s --endpoints " + endpoint
            + " --tls-ca certs/ca.crt --tls-cert certs/db.crt --tls-key certs/db.key";
        run("init --ignore-peers" + options);
        run("policy apply policy.toml" + options);
    }

    @AfterAll
    static void stopNode() {
        node.destroyForcibly().onExit().join();
    }

    @Test
    void tokenComesFromTheEnvironmentUnlessThereIsAFile() throws Exception {
        try (var client = trusting(Map.of("LOCKSTEP_AUTH_TOKEN", token)).build()) {
            client.lock("/ls/shop/environment").acquire().close();
        }
        String unknown = directory.resolve("unknown.token").toString();
        fails("UNAUTHENTICATED", "set LOCKSTEP_TOKEN_FILE",
            trusting(Map.of("LOCKSTEP_AUTH_TOKEN", token, "LOCKSTEP_TOKEN_FILE", unknown)));
    }

    @Test
    void standbySurvivesAWrongTokenThatOutlastsItsSession() throws Exception {
        Path file = Files.writeString(directory.resolve("rotating.token"), token);
        try (var leader = trusting(Map.of()).token(token).build();
             var client = trusting(Map.of()).tokenFile(file).ttl(ofSeconds(1)).build()) {
            Hold leadership = leader.lock("/ls/shop/leader").acquire();
            Hold witness = client.lock("/ls/shop/witness").acquire();
            Election standby = client.lock(leadership.name()).lead(hold -> {});
            Files.writeString(file, "");
            Thread.sleep(400);
            Files.writeString(file, Files.readString(directory.resolve("unknown.token")));
            witness.lost().toCompletableFuture().get();
            Thread.sleep(500);
            Files.writeString(file, token);
            leadership.close();
            standby.await();
        }
    }

    @Test
    void onlyAWellFormedTokenReplacesAWellFormedOne() throws Exception {
        Path path = Files.writeString(directory.resolve("reloaded.token"), "another-form");
        var file = new TokenFile(path);
        Files.writeString(path, "another");
        assertEquals("another", file.get());
        Files.writeString(path, token);
        assertEquals(token.strip(), file.get());
        Files.writeString(path, token.substring(0, 34));
        assertEquals(token.strip(), file.get());
    }

    @Test
    void credentialPathsBecomeAbsoluteButAreNotNormalized() throws Exception {
        Path empty = Files.writeString(directory.resolve("empty"), "");
        Path relative = Path.of(".").resolve(Path.of("").toAbsolutePath().relativize(empty));
        for (var settings : List.of(trusting(Map.of()).tokenFile(relative), trusting(Map.of()).tlsCa(relative),
            trusting(Map.of()).tlsCertificate(relative, relative))) {
            var error = assertThrows(IllegalArgumentException.class, settings::build);
            assertTrue(error.getMessage().contains(relative.toAbsolutePath().toString()), error.getMessage());
        }
    }

    @Test
    void quotaEndsATryOrAWaitAsUnavailable() {
        // A try that is retried for this long exceeds the test's timeout.
        try (var client = trusting(Map.of()).token(token).callTimeout(ofSeconds(120)).build()) {
            LockRequest lock = client.lock("/ls/full/job");
            for (var error : List.of(assertThrows(UnavailableException.class, lock::tryAcquire),
                assertThrows(UnavailableException.class, () -> lock.acquire(ofSeconds(1))))) {
                assertTrue(error.getMessage().endsWith("max_locks = 0 (QUOTA_EXCEEDED)"), error.getMessage());
            }
        }
    }

    @Test
    void refusedExtraSessionFailsNoCallerAndHandsTheQuotaBack() throws Exception {
        var settings = trusting(Map.of()).tokenFile(directory.resolve("small.token")).ttl(ofSeconds(60));
        try (var relay = new Relay(proxy);
             var other = settings.build();
             var client = settings.proxies(relay.address()).build();
             var warnings = new LoggedWarnings()) {
            relay.delayMs = 10;
            Set<String> sessions = ConcurrentHashMap.newKeySet();
            var callers = new Callers(500, index -> {
                try (var hold = client.lock("/ls/shop/quota" + index).acquire()) {
                    sessions.add(hold.session());
                }
            });
            try (callers) {
                Callers.await("an extra session", () -> sessions.size() == 2);
                Callers.await("its close", () -> client.sessions().size() == 1);
                Thread.sleep(1_000);
                assertEquals(2, sessions.size());
                assertEquals(List.of(), warnings.containing("max_sessions"));
                other.lock("/ls/shop/quota").acquire(ofSeconds(10)).close();
            }
        }
    }

    @Test
    void certificateWithoutAnAlternativeNameGetsAHint() throws Exception {
        String command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=shop -days 1 "
            + "-CA certs/ca.crt -CAkey certs/ca.key -keyout nameless.key -out nameless.crt "
            + "-addext basicConstraints=CA:FALSE -addext extendedKeyUsage=clientAuth";
        assertEquals(0, new ProcessBuilder(command.split(" ")).directory(directory.toFile()).start().waitFor());
        fails("TLS", "subject alternative name",
            trusting(Map.of()).tlsCertificate(directory.resolve("nameless.crt"), directory.resolve("nameless.key")));
    }

    @Test
    void tlsErrorsSayWhatToSet() throws Exception {
        fails("TLS", "set LOCKSTEP_TLS_CA", LockstepClient.builder(Map.of()).proxies(proxy));
        fails("TLS", "set LOCKSTEP_TLS_CA", trusting(Map.of()).tlsCa(directory.resolve("foreign/ca.crt")));
        Path cert = directory.resolve("foreign/shop.crt");
        fails("TLS", "rejected this client's certificate; set LOCKSTEP_TLS_CERT",
            trusting(Map.of()).tlsCertificate(cert, directory.resolve("foreign/shop.key")));
        try (var plaintext = TestServer.start()) {
            fails("TLS", "does not use TLS", trusting(Map.of()).proxies(plaintext.proxy().replace("http://", "")));
        }
        var error = assertThrows(IllegalArgumentException.class,
            trusting(Map.of()).tlsCertificate(cert, Path.of("hunter2"))::build);
        assertFalse(error.getMessage().contains("hunter2"), error.getMessage());
    }

    @Test
    void workerOutlastsAnAlertThatIsNotAboutItsCertificate() throws Exception {
        byte[] internalError = {21, 3, 3, 0, 2, 2, 80};
        try (var balancer = new Relay(proxy);
             var client = trusting(Map.of()).proxies(balancer.address()).token(token).build()) {
            balancer.refusal = internalError;
            var started = new Semaphore(0);
            client.partitions("/ls/shop/alert", 1).run(partition -> {
                started.release();
                Thread.sleep(60_000);
            });
            assertThrows(UnavailableException.class, () -> client.lock("/ls/shop/a").acquire(ofSeconds(1)));
            balancer.refusal = null;
            assertTrue(started.tryAcquire(20, TimeUnit.SECONDS));
        }
    }

    @Test
    void nodesClientPortGetsAHint() throws Exception {
        try (var plaintext = TestServer.start()) {
            for (var settings : List.of(plaintext.clientBuilder().proxies(plaintext.endpoints()),
                plaintext.clientBuilder().proxies(endpoint), trusting(Map.of()).proxies(endpoint))) {
                try (var client = settings.callTimeout(ofSeconds(3)).build()) {
                    var error = assertThrows(UnavailableException.class, () -> client.lock("/ls/shop/a").tryAcquire());
                    assertTrue(error.getMessage().contains("client port"), error.getMessage());
                }
            }
            fails("TLS", "client port", trusting(Map.of()).proxies(plaintext.endpoints()));
        }
    }

    @Test
    void hostWithAnUnderscoreIsVerified() throws Exception {
        String listed = proxy.replace("127.0.0.17", "shop_proxy_1");
        try (var client = trusting(Map.of()).proxies(listed).token(token).build()) {
            client.lock("/ls/shop/underscore").acquire().close();
        }
        fails("TLS", "does not list shop_proxy_2", trusting(Map.of()).proxies(listed.replace("_1", "_2")));
        fails("TLS", "untrusted", trusting(Map.of()).proxies(listed).tlsCa(directory.resolve("foreign/ca.crt")));
    }

    @Test
    void workThatExitsIsNotAwaitedAndItsLocksAreReleased() throws Exception {
        try (var client = trusting(Map.of()).token(token).build()) {
            Deadline limit = Deadline.after(ofSeconds(19));
            assertEquals("saved", Scenario.run(JAVA_HOME, environment(), "exit"));
            assertFalse(limit.hasPassed(), "the shutdown hook waited for its timeout");
            for (String name : List.of("leader", "members", "partitions")) {
                assertEquals(0, client.get("/ls/shop/exit/" + name).holderCount(), name);
            }
        }
    }

    @Test
    void certificateMustListTheHost() throws Exception {
        var target = new InetSocketAddress("127.0.0.17", Integer.parseInt(proxy.split(":")[1]));
        var tls = new TlsFiles(directory.resolve("certs/ca.crt"), null, null);
        var connection = new Connection();
        var error = assertThrows(IOException.class, () -> connection.open("other.example.com", target, tls, Deadline.now()));
        connection.close();
        assertTrue(Tls.diagnose(error).contains("host name"), error.toString());
    }

    @Test
    void bundleWithAnUnreadableCertificateIsRejected() throws Exception {
        String ca = Files.readString(directory.resolve("certs/ca.crt"));
        for (String broken : List.of(ca.substring(0, 200), ca.replace("\nMI", "\n!"), ca.replace("\nMI", "\nAA"))) {
            Path bundle = Files.writeString(directory.resolve("broken.crt"), ca + broken);
            assertThrows(IllegalArgumentException.class, trusting(Map.of()).tlsCa(bundle)::build);
        }
    }

    @Test
    void pairsStartNoThreadsOnTwoCores() throws Exception {
        Scenario.run(JAVA_HOME, environment(), "pairs");
    }

    @Test
    void closeLeavesNoThreadOrSocket() throws Exception {
        Scenario.run(JAVA_HOME, environment(), "close");
    }

    @Test
    @Timeout(180)
    void waitingVirtualThreadsDoNotStopTheApplication() throws Exception {
        String home = System.getenv("JAVA21_HOME");
        assertNotNull(home, "set JAVA21_HOME to a JDK 21, whose monitors pin virtual threads");
        Scenario.run(home, environment(), "virtual");
    }

    /** Under a CPU limit, the CPU time determines the duration. */
    @Test
    @Timeout(180)
    void burstOnANewClientCostsAboutAsMuchAsFewThreads() throws Exception {
        long fewMs = Long.parseLong(Scenario.run(JAVA_HOME, environment(), "burst", "8"));
        long manyMs = Long.parseLong(Scenario.run(JAVA_HOME, environment(), "burst", "200"));
        assertTrue(manyMs < 2 * fewMs, manyMs + " ms of CPU time with 200 threads, and " + fewMs + " ms with 8");
    }

    private static Map<String, String> environment() {
        String ca = directory.resolve("certs/ca.crt").toString();
        return Map.of("LOCKSTEP_PROXY", proxy, "LOCKSTEP_TLS_CA", ca, "LOCKSTEP_AUTH_TOKEN", token);
    }

    private static LockstepClient.Builder trusting(Map<String, String> environment) {
        return LockstepClient.builder(environment).proxies(proxy).tlsCa(directory.resolve("certs/ca.crt"));
    }

    private static void fails(String reason, String advice, LockstepClient.Builder settings) {
        try (var client = settings.build()) {
            var error = assertThrows(LockstepException.class, () -> client.lock("/ls/shop/a").acquire(ofSeconds(10)));
            assertEquals(reason, error.reason(), error.getMessage());
            assertTrue(error.getMessage().contains(advice), error.getMessage());
        }
    }

    private static String run(String arguments) throws Exception {
        Process process = lockstep(arguments);
        String output = new String(process.getInputStream().readAllBytes());
        assertEquals(0, process.waitFor(), arguments);
        return output.strip();
    }

    private static Process lockstep(String arguments) throws IOException {
        var command = new ArrayList<>(List.of(arguments.split(" ")));
        command.add(0, System.getenv().getOrDefault("LOCKSTEP_BINARY", "lockstep"));
        var builder = new ProcessBuilder(command).directory(directory.toFile()).redirectError(Redirect.INHERIT);
        builder.environment().keySet().removeIf(name -> name.startsWith("LOCKSTEP_"));
        return builder.start();
    }
}
