package lockstep;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.google.gson.Gson;
import java.io.File;
import java.io.IOException;
import java.lang.ProcessBuilder.Redirect;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.URL;
import java.net.URLClassLoader;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Semaphore;
import java.util.function.Function;
import java.util.regex.Pattern;
import javax.tools.ToolProvider;
import lockstep.testing.FakeServer;
import lockstep.testing.TestServer;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.io.TempDir;
import reactor.core.publisher.Flux;
import reactor.core.publisher.Mono;
import reactor.core.publisher.Sinks;
import reactor.core.scheduler.Schedulers;

/** Compiles and runs every program in the README, and compiles those of the migration guide. */
@Timeout(value = 120, threadMode = Timeout.ThreadMode.SEPARATE_THREAD)
class ReadmeTest {
    private static final String CLASS_PATH = System.getProperty("java.class.path");
    private static final String JAVA = Path.of(System.getProperty("java.home"), "bin", "java").toString();
    private static final Pattern PROGRAM = Pattern.compile("(?s)```java\n(.*?class (\\w+).*?)```");

    @TempDir
    static Path directory;
    private static int proxyPort;
    private final List<Process> processes = new ArrayList<>();

    @BeforeAll
    static void compile() throws IOException {
        proxyPort = freePort();
        // Nothing listens on the first address.
        String readme = Files.readString(Path.of("README.md"))
            .replace("edge1.example.com:7410", "127.0.0.1:1")
            .replace("edge2.example.com:7410", "127.0.0.17:" + proxyPort);
        var arguments = new ArrayList<>(List.of("-Xlint:all,-path", "-Werror", "-cp", CLASS_PATH));
        var names = new ArrayList<String>();
        for (var program : PROGRAM.matcher(readme).results().toList()) {
            // Spring is not on the class path. The Spring Integration adapter's TransactionTest runs these.
            if (program.group(1).contains("import org.springframework.")) {
                continue;
            }
            names.add(program.group(2));
            Path source = directory.resolve(program.group(2) + ".java");
            arguments.add(Files.writeString(source, program.group(1)).toString());
        }
        assertEquals(
            List.of("Import", "Transfer", "Reactive", "Scheduler", "Follower", "Orders", "Router", "Deploy", "Secured",
                "ReportTest", "ImportTest"),
            names);
        assertEquals(0, ToolProvider.getSystemJavaCompiler().run(null, null, null, arguments.toArray(String[]::new)));
    }

    @AfterEach
    void stopProcesses() {
        processes.forEach(process -> process.destroyForcibly().onExit().join());
    }

    @Test
    void lockAndLeaseHaveFences() throws Exception {
        try (var server = TestServer.start()) {
            assertPrintsFence(java("Import", server.proxy()));
            assertPrintsFence(java("Transfer", server.proxy()));
            assertPrintsFence(java("Deploy", server.proxy()));
        }
    }

    @Test
    void reactorTimeoutLeaksNoLock() throws Exception {
        var grants = new Semaphore(0);
        var mayReturn = new Semaphore(0);
        var lateGrant = new Listener() {
            @Override
            public void onAcquire(String name, Duration waited, Exception error) {
                grants.release();
                mayReturn.acquireUninterruptibly();
            }
        };
        try (var server = FakeServer.start();
             var client = server.clientBuilder().listener(lateGrant).build();
             var rival = server.clientBuilder().build();
             var loader = new URLClassLoader(new URL[] {directory.toUri().toURL()}, getClass().getClassLoader())) {
            String name = "/ls/shop/reactive";
            var withLock = loader.loadClass("Reactive").getMethod("withLock", LockRequest.class, Function.class);
            Function<Hold, Mono<String>> endless = hold -> Mono.never();
            var locked = (Mono<?>) withLock.invoke(null, client.lock(name), endless);
            // The timeout comes first between the grant and the return of the acquire, and then during the work.
            for (boolean isWorking : List.of(false, true)) {
                Sinks.One<String> timeout = Sinks.one();
                var result = locked.timeout(timeout.asMono()).toFuture();
                grants.acquire();
                if (isWorking) {
                    mayReturn.release();
                    assertThrows(LockBusyException.class, () -> rival.lock(name).acquire(Duration.ofMillis(300)));
                }
                timeout.tryEmitValue("now");
                assertThrows(ExecutionException.class, result::get);
                mayReturn.release(isWorking ? 0 : 1);
                rival.lock(name).acquire(Duration.ofSeconds(5)).close();
            }
            mayReturn.release();
            Function<Hold, Mono<String>> brief = hold -> Mono.just(hold.name());
            assertEquals(name, ((Mono<?>) withLock.invoke(null, client.lock(name), brief)).block());
            assertEquals(0, rival.get(name).holderCount());
        }
    }

    @Test
    void reactorWaitersLeaveThreadsForTheHolder() throws Exception {
        try (var server = FakeServer.start();
             var client = server.clientBuilder().build();
             var loader = new URLClassLoader(new URL[] {directory.toUri().toURL()}, getClass().getClassLoader())) {
            var withLock = loader.loadClass("Reactive").getMethod("withLock", LockRequest.class, Function.class);
            Function<Hold, Mono<String>> work = hold -> Mono.fromCallable(hold::name)
                .subscribeOn(Schedulers.boundedElastic()).delaySubscription(Duration.ofMillis(5));
            var locked = (Mono<?>) withLock.invoke(null, client.lock("/ls/shop/reactive"), work);
            int count = Schedulers.DEFAULT_BOUNDED_ELASTIC_SIZE + 10;
            assertEquals(count, Flux.range(0, count).flatMap(index -> locked, count).count().block(Duration.ofSeconds(60)));
        }
    }

    @Test
    void modularApplicationRunsWithTheDocumentedLine(@TempDir Path project) throws Exception {
        var requires = Pattern.compile("`(requires lockstep;.*?)`").matcher(Files.readString(Path.of("README.md")));
        assertTrue(requires.find());
        Path module = Files.writeString(project.resolve("module-info.java"), "module shop { " + requires.group(1) + " }");
        String program = "package shop; " + Files.readString(directory.resolve("Import.java"));
        Path source = Files.writeString(project.resolve("Import.java"), program);
        String jar = project.resolve("lockstep.jar").toString();
        String classes = project.resolve("classes").toString();
        String modulePath = String.join(File.pathSeparator, jar, locationOf(Gson.class), classes);
        runTool("jar", "--create", "--file", jar, "-C", locationOf(LockstepClient.class), ".");
        runTool("javac", "--module-path", modulePath, "-d", classes, module.toString(), source.toString());
        try (var server = TestServer.start()) {
            assertPrintsFence(start(server.proxy(), List.of(JAVA, "--module-path", modulePath, "-m", "shop/shop.Import")));
        }
    }

    @Test
    void leaderResignsOnSigterm() throws Exception {
        try (var server = TestServer.start(); var client = server.clientBuilder().build()) {
            var follower = java("Follower", server.proxy()).inputReader();
            assertEquals("no leader", follower.readLine());
            Process leader = java("Scheduler", server.proxy());
            assertEquals("10.0.0.1:80", follower.readLine());
            leader.toHandle().destroy();
            leader.waitFor();
            assertTrue(client.lock("/ls/shop/scheduler").tryAcquire().isPresent());
        }
    }

    @Test
    void partitionWorkerIsRoutedToAndLeavesOnSigterm() throws Exception {
        try (var server = TestServer.start(); var client = server.clientBuilder().build()) {
            var router = java("Router", server.proxy()).inputReader();
            assertEquals("no owner", router.readLine());
            Process worker = java("Orders", server.proxy(), "orders-0", "10.0.0.5:80");
            assertTrue(worker.inputReader().readLine().matches("partition \\d+ with fence \\d+"));
            assertTrue(router.lines().anyMatch("10.0.0.5:80"::equals));
            worker.toHandle().destroy();
            assertTrue(worker.inputReader().lines().filter(line -> line.startsWith("checkpoint")).count() > 0);
            worker.waitFor();
            assertEquals(0, client.get("/ls/shop/orders/members").holderCount());
            assertEquals(0, client.get("/ls/shop/orders/partitions").holderCount());
        }
    }

    @Test
    void shutdownHooksLeaveOtherWorkItsLocks(@TempDir Path sources) throws Exception {
        String work = """
            var started = new java.util.concurrent.Semaphore(0);
            java.util.concurrent.Executors.newSingleThreadExecutor().submit(() -> {
                try (var other = client.lock("%s").acquire()) {
                    started.release();
                    return new java.util.concurrent.Semaphore(0).tryAcquire(60, java.util.concurrent.TimeUnit.SECONDS);
                }
            });
            started.acquire();
            """;
        try (var server = TestServer.start(); var client = server.clientBuilder().build()) {
            for (String program : List.of("Scheduler", "Orders")) {
                String name = "/ls/shop/beside-" + program;
                String code = Files.readString(directory.resolve(program + ".java"))
                    .replaceFirst("LockstepClient.create.*", "$0 " + work.formatted(name));
                Path source = Files.writeString(sources.resolve(program + ".java"), code);
                Process process = java(source.toString(), server.proxy(), "orders-0", "10.0.0.5:80");
                assertTrue(process.inputReader().readLine().contains("with fence"));
                process.toHandle().destroy();
                process.waitFor();
                assertEquals(1, client.get(name).holderCount(), program);
            }
        }
    }

    @Test
    void securedClusterAcceptsTheCertificate() throws Exception {
        for (String command : List.of("cert ca test", "cert node db --host 127.0.0.17", "cert client shop")) {
            assertEquals(0, lockstep(command).waitFor(), command);
        }
        String endpoint = "127.0.0.17:" + freePort();
        Files.writeString(directory.resolve("node.toml"), """
            data = "data"
            name = "db"
            tls = { ca = "certs/ca.crt", cert = "certs/db.crt", key = "certs/db.key" }
            cluster.members = [{ name = "db", client = "%s", peer = "127.0.0.17:%s" }]
            cluster.cells = 1
            cluster.segment_mib = 4
            proxy.listen = "127.0.0.17:%s"
            """.formatted(endpoint, freePort(), proxyPort));
        lockstep("serve --config node.toml");
        assertEquals(0, lockstep("init --ignore-peers --timeout 30s --endpoints " + endpoint
            + " --tls-ca certs/ca.crt --tls-cert certs/db.crt --tls-key certs/db.key").waitFor());
        assertPrintsFence(java("Secured", ""));
    }

    @Test
    void exampleTestsPass() throws Exception {
        runTest("ReportTest", "lockCanBeBusyOrLost");
        runTest("ImportTest", "revokedLockHasNoFence");
    }

    @Test
    void migrationGuideCompiles(@TempDir Path sources) throws IOException {
        String guide = Files.readString(Path.of("../../docs/guide/migration.md"));
        var arguments = new ArrayList<>(List.of("-Xlint:all,-path", "-Werror", "-cp", CLASS_PATH));
        var names = new ArrayList<String>();
        for (var program : PROGRAM.matcher(guide).results().toList()) {
            names.add(program.group(2));
            Path source = sources.resolve(program.group(2) + ".java");
            arguments.add(Files.writeString(source, program.group(1)).toString());
        }
        assertEquals(List.of("LockedTask", "BothLocks"), names);
        assertEquals(0, ToolProvider.getSystemJavaCompiler().run(null, null, null, arguments.toArray(String[]::new)));
    }

    private void runTest(String className, String method) throws Exception {
        try (var loader = new URLClassLoader(new URL[] {directory.toUri().toURL()}, getClass().getClassLoader())) {
            var constructor = loader.loadClass(className).getDeclaredConstructor();
            var test = constructor.getDeclaringClass().getDeclaredMethod(method);
            constructor.setAccessible(true);
            test.setAccessible(true);
            test.invoke(constructor.newInstance());
        }
    }

    private static void runTool(String name, String... arguments) {
        assertEquals(0, java.util.spi.ToolProvider.findFirst(name).orElseThrow().run(System.out, System.err, arguments));
    }

    private static String locationOf(Class<?> type) throws Exception {
        return Path.of(type.getProtectionDomain().getCodeSource().getLocation().toURI()).toString();
    }

    private static void assertPrintsFence(Process program) throws Exception {
        String output = new String(program.getInputStream().readAllBytes());
        assertEquals(0, program.waitFor());
        assertTrue(output.matches("\\w+ with fence \\d+\n"), output);
    }

    private Process java(String program, String proxy, String... arguments) throws IOException {
        String classPath = directory + File.pathSeparator + CLASS_PATH;
        var command = new ArrayList<>(List.of(JAVA, "-XX:TieredStopAtLevel=1", "-cp", classPath, program));
        command.addAll(List.of(arguments));
        return start(proxy, command);
    }

    private Process lockstep(String arguments) throws IOException {
        var command = new ArrayList<>(List.of(arguments.split(" ")));
        command.add(0, System.getenv().getOrDefault("LOCKSTEP_BINARY", "lockstep"));
        return start("", command);
    }

    private Process start(String proxy, List<String> command) throws IOException {
        var builder = new ProcessBuilder(command).directory(directory.toFile()).redirectError(Redirect.INHERIT);
        builder.environment().keySet().removeIf(name -> name.startsWith("LOCKSTEP_"));
        builder.environment().put("LOCKSTEP_PROXY", proxy);
        Process process = builder.start();
        processes.add(process);
        return process;
    }

    /** On an address that outgoing connections do not use, so that the port stays free. */
    static int freePort() throws IOException {
        try (var listener = new ServerSocket(0, 1, InetAddress.getByName("127.0.0.17"))) {
            return listener.getLocalPort();
        }
    }
}
