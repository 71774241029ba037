package lockstep;

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.time.Duration.ofSeconds;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.lang.ProcessBuilder.Redirect;
import java.lang.management.ManagementFactory;
import java.lang.ref.Reference;
import java.nio.channels.SocketChannel;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.LockSupport;
import java.util.logging.Level;
import java.util.logging.LogManager;
import java.util.logging.Logger;
import java.util.stream.IntStream;
import java.util.stream.Stream;
import lockstep.testing.FakeServer;

/** Checks that need a new JVM, because they measure the whole process. The JVM sees two cores. */
final class Scenario {
    private Scenario() {}

    /** Runs a scenario, and returns its output. */
    static String run(String javaHome, Map<String, String> environment, String... arguments) throws Exception {
        return run(javaHome, environment, Redirect.INHERIT, arguments);
    }

    static String run(String javaHome, Map<String, String> environment, Redirect errors, String... arguments) throws Exception {
        var builder = new ProcessBuilder(Path.of(javaHome, "bin", "java").toString(), "-XX:ActiveProcessorCount=2",
            "-cp", System.getProperty("java.class.path"), Scenario.class.getName());
        builder.command().addAll(List.of(arguments));
        builder.environment().keySet().removeIf(name -> name.startsWith("LOCKSTEP_"));
        builder.environment().putAll(environment);
        Process process = builder.redirectError(errors).start();
        try {
            assertEquals(0, process.waitFor(), arguments[0]);
            return new String(process.getInputStream().readAllBytes(), UTF_8).strip();
        } finally {
            process.destroyForcibly();
        }
    }

    public static void main(String[] args) throws Exception {
        switch (args[0]) {
            case "pairs" -> pairsStartNoThreads();
            case "close" -> closeLeavesNothing();
            case "exit" -> exitFromWork();
            case "ending" -> endWithAHold(args[1], args[2]);
            case "crowd" -> Crowd.closeInAHook();
            case "virtual" -> waitersDoNotPinCarriers();
            case "burst" -> printCpuMsOfBurst(Integer.parseInt(args[1]));
            case "logger" -> lossIsReportedDespiteTheLogger();
            default -> throw new IllegalArgumentException("the scenario must be one of those above, got " + args[0]);
        }
    }

    /** Logback and Log4j run the application's global filters as part of the check of a level. */
    private static void lossIsReportedDespiteTheLogger() throws Exception {
        var logger = new Logger("lockstep", null) {
            @Override
            public boolean isLoggable(Level level) {
                throw new IllegalStateException("there is no current request");
            }
        };
        assertTrue(LogManager.getLogManager().addLogger(logger));
        try (var server = FakeServer.start(); var client = server.clientBuilder().build()) {
            Hold hold = client.lock("/ls/shop/logger").acquire();
            server.revoke(hold.name());
            hold.lost().toCompletableFuture().get(10, TimeUnit.SECONDS);
        }
        Reference.reachabilityFence(logger);
    }

    private static void pairsStartNoThreads() throws Exception {
        try (var client = LockstepClient.create()) {
            long before = ManagementFactory.getThreadMXBean().getTotalStartedThreadCount();
            for (int i = 0; i < 200; i++) {
                client.lock("/ls/shop/pairs").acquire().close();
            }
            long started = ManagementFactory.getThreadMXBean().getTotalStartedThreadCount() - before;
            assertTrue(started < 20, "200 pairs started " + started + " threads");
        }
    }

    private static void closeLeavesNothing() throws Exception {
        // The JDK opens a socket of its own with the first channel.
        SocketChannel.open().close();
        long socketsBefore = sockets();
        int threadsBefore = Thread.activeCount();
        var client = LockstepClient.create();
        client.lock("/ls/shop/close").acquire();
        client.observe("/ls/shop/close").next();
        client.close();
        Deadline limit = Deadline.after(ofSeconds(5));
        while (sockets() > socketsBefore || Thread.activeCount() > threadsBefore) {
            assertFalse(limit.hasPassed(),
                sockets() - socketsBefore + " sockets remain, with " + Thread.getAllStackTraces().keySet());
            Thread.sleep(50);
        }
        // This keeps the client reachable, so that a collection cannot help.
        client.close();
    }

    /** The leader exits. One partition then also exits, and the other saves a checkpoint. */
    private static void exitFromWork() throws Exception {
        try (var client = LockstepClient.create()) {
            Runtime.getRuntime().addShutdownHook(new Thread(client::close));
            var started = new CountDownLatch(2);
            client.partitions("/ls/shop/exit", 2).run(partition -> {
                try {
                    started.countDown();
                    Thread.sleep(60_000);
                } catch (InterruptedException stop) {
                    if (partition.index() == 0) {
                        System.exit(0);
                    }
                    Thread.sleep(500);
                    System.out.println(partition.hold().isHeld() ? "saved" : "lost");
                }
            });
            started.await();
            client.lock("/ls/shop/exit/leader").lead(hold -> System.exit(0)).await();
        }
    }

    /** Ends the JVM while a thread has an open hold. */
    private static void endWithAHold(String ending, String name) throws Exception {
        var client = LockstepClient.builder().ttl(ofSeconds(60)).build();
        Hold hold = client.lock(name).acquire();
        Thread main = Thread.currentThread();
        if (ending.startsWith("hook")) {
            Runtime.getRuntime().addShutdownHook(new Thread(client::close));
        }
        switch (ending) {
            case "hook-return" -> { }
            case "hook-exit" -> System.exit(0);
            case "hook-join", "hook-work" -> {
                new Thread(() -> {
                    LockSupport.parkNanos(ofSeconds(1).toNanos());
                    System.exit(0);
                }).start();
                main.join(ending.equals("hook-join") ? 0 : 60_000);
            }
            case "hook-checkpoint" -> {
                hold.close();
                var started = new CountDownLatch(1);
                client.lock(name).lead(term -> {
                    try {
                        started.countDown();
                        Thread.sleep(60_000);
                    } catch (InterruptedException stop) {
                        Thread.sleep(3_000);
                        System.out.println(term.isHeld() ? "saved" : "lost");
                    }
                });
                started.await();
                System.exit(0);
            }
            case "close-exit" -> {
                CompletableFuture.runAsync(client::close).get();
                System.exit(0);
            }
            default -> throw new IllegalArgumentException("the ending must be one of those above, got " + ending);
        }
        Reference.reachabilityFence(hold);
    }

    /** The scheduler has at most 256 carriers. Waiters fill it in an outage, and then in a lock's queue. */
    private static void waitersDoNotPinCarriers() throws Exception {
        var threads = (ExecutorService) Executors.class.getMethod("newVirtualThreadPerTaskExecutor").invoke(null);
        try (var client = LockstepClient.create();
             var offline = LockstepClient.builder().proxies("127.0.0.1:1").build()) {
            Hold blocker = client.lock("/ls/shop/virtual").acquire();
            List<Future<?>> waiters = new ArrayList<>();
            for (int i = 0; i < 300; i++) {
                threads.submit(() -> offline.lock(blocker.name()).acquire());
                waiters.add(threads.submit(pair(client, blocker.name())));
            }
            Thread.sleep(2_000);
            threads.submit(() -> "unrelated work").get(10, TimeUnit.SECONDS);
            blocker.close();
            for (Future<?> waiter : waiters) {
                waiter.get(60, TimeUnit.SECONDS);
            }
            int peak = ManagementFactory.getThreadMXBean().getPeakThreadCount();
            assertTrue(peak < 60, peak + " platform threads");
        }
    }

    private static void printCpuMsOfBurst(int threadCount) throws Exception {
        ExecutorService threads = Executors.newFixedThreadPool(threadCount);
        try (var client = LockstepClient.create(); var held = client.lock("/ls/shop/" + UUID.randomUUID()).acquire()) {
            var pairs = IntStream.range(0, 1_000).mapToObj(i -> pair(client, held.name() + "/" + i)).toList();
            for (Future<?> pair : threads.invokeAll(pairs)) {
                pair.get();
            }
        } finally {
            threads.shutdownNow();
        }
        System.out.println(ProcessHandle.current().info().totalCpuDuration().orElseThrow().toMillis());
    }

    private static Callable<Long> pair(LockstepClient client, String name) {
        return () -> {
            try (var hold = client.lock(name).acquire()) {
                return hold.fence();
            }
        };
    }

    private static long sockets() throws IOException {
        try (Stream<Path> descriptors = Files.list(Path.of("/proc/self/fd"))) {
            return descriptors.filter(Scenario::isSocket).count();
        }
    }

    private static boolean isSocket(Path descriptor) {
        try {
            return Files.readSymbolicLink(descriptor).toString().startsWith("socket:");
        } catch (IOException closedMeanwhile) {
            return false;
        }
    }
}
