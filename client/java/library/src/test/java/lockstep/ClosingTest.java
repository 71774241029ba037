package lockstep;

import static java.time.Duration.ofMillis;
import static java.time.Duration.ofMinutes;
import static java.time.Duration.ofSeconds;
import static org.junit.jupiter.api.Assertions.assertAll;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTimeout;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.lang.ProcessBuilder.Redirect;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.atomic.AtomicReference;
import lockstep.testing.TestServer;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.io.TempDir;

/** Which holds a close keeps, and for how long. The conformance suite covers the rule that all libraries share. */
@Timeout(60)
class ClosingTest {
    private static final String PENDING = "close is still pending";
    private static TestServer server;

    private final String name = "/ls/test/" + UUID.randomUUID();
    private final LockstepClient client = server.clientBuilder().ttl(ofSeconds(3)).build();
    private final LockstepClient other = server.clientBuilder().build();
    private final ExecutorService threads = Executors.newCachedThreadPool();

    @BeforeAll
    static void startServer() throws Exception {
        server = TestServer.start();
    }

    @AfterAll
    static void stopServer() {
        server.close();
    }

    @AfterEach
    void closeClients() {
        threads.shutdownNow();
        client.close();
        other.close();
    }

    @Test
    void holdOfAnotherThreadIsKeptUntilThatThreadEnds() throws Exception {
        Hold own = client.lock(name + "/own").acquire();
        Hold hold = onAnotherThread(client.lock(name)::acquire);
        client.close();
        assertFalse(hold.isHeld());
        assertTrue(hold.lost().toCompletableFuture().isDone());
        assertFalse(isLocked(own.name()));
        assertTrue(isLocked(name));
        assertTimeout(ofMillis(500), client::close);
        threads.shutdown();
        other.lock(name).acquire(ofSeconds(1));
        awaitFinish();
        assertThrows(LockLostException.class, hold::close);
    }

    @Test
    void keptHoldIsReleasedWhenItIsGarbage() throws Exception {
        var reference = new AtomicReference<Hold>();
        onAnotherThread(() -> reference.getAndSet(client.lock(name).acquire()));
        client.close();
        assertTrue(isLocked(name));
        reference.set(null);
        System.gc();
        other.lock(name).acquire(ofSeconds(1));
        awaitFinish();
    }

    @Test
    void closeReturnsAsSoonAsInterruptedWorkHasReleased() throws Exception {
        var started = new CountDownLatch(1);
        var wasLocked = new CompletableFuture<Boolean>();
        threads.submit(() -> {
            try (Hold hold = client.lock(name).acquire().interruptOnLoss()) {
                started.countDown();
                assertThrows(InterruptedException.class, () -> Thread.sleep(60_000));
                Thread.sleep(200);
                return wasLocked.complete(isLocked(hold.name()));
            }
        });
        started.await();
        assertTimeout(ofMillis(1_500), client::close);
        assertTrue(wasLocked.getNow(false));
        assertFalse(isLocked(name));
        assertTrue(client.transport.isClosed);
    }

    @Test
    void leaderThatClosesItsClientKeepsItsLockAndDoesNotWaitForItself() throws Exception {
        var seen = new CompletableFuture<List<Boolean>>();
        client.lock(name).lead(hold -> {
            assertTimeout(ofSeconds(1), client::close);
            seen.complete(List.of(Thread.interrupted(), hold.isHeld(), isLocked(name)));
        }).await();
        assertEquals(List.of(true, false, true), seen.getNow(null));
        assertFalse(isLocked(name));
        awaitFinish();
    }

    @Test
    void leaderKeepsItsFenceForASlowCheckpoint() throws Exception {
        var started = new CompletableFuture<Void>();
        var wasHeld = new CompletableFuture<Boolean>();
        client.lock(name).lead(hold -> {
            started.complete(null);
            Background.await(new CompletableFuture<>(), Deadline.after(ofSeconds(3)));
            wasHeld.complete(hold.isHeld());
        });
        Background.await(started, Deadline.after(ofSeconds(20)));
        client.close();
        assertTrue(wasHeld.getNow(false));
        assertFalse(isLocked(name));
    }

    @Test
    void partitionThatClosesItsClientKeepsItsSlot() throws Exception {
        var wasLocked = new CompletableFuture<Boolean>();
        client.partitions(name, 1).run(partition -> {
            client.close();
            Background.await(new CompletableFuture<>(), Deadline.after(ofMillis(500)));
            wasLocked.complete(Background.uninterruptibly(() -> isLocked(name + "/partitions")));
        }).await();
        assertTrue(wasLocked.getNow(false));
        assertFalse(isLocked(name + "/members"));
        awaitFinish();
    }

    @Test
    void keptHoldSkipsItsLockDelayEvenAfterATtl() throws Exception {
        Hold hold = onAnotherThread(client.lock(name).withLockDelay(ofMinutes(1))::acquire);
        client.close();
        Thread.sleep(2_500);
        assertTrue(isLocked(name));
        assertThrows(LockLostException.class, hold::close);
        assertTrue(other.lock(name).tryAcquire().isPresent());
    }

    @Test
    void keptSetThatIsLostKeepsItsLockDelays() throws Exception {
        HoldSet set = onAnotherThread(client.locks(List.of(name + "/a", name + "/b")).withLockDelay(ofMinutes(1))::acquire);
        Hold bystander = onAnotherThread(client.lock(name)::acquire);
        client.close();
        server.revoke(name + "/a");
        Thread.sleep(2_000);
        assertThrows(LockLostException.class, set::close);
        assertThrows(LockBusyException.class, () -> other.lock(name + "/b").acquire(ofMillis(500)));
        assertThrows(LockLostException.class, bystander::close);
        assertTrue(other.lock(name).tryAcquire().isPresent());
        assertThrows(LockBusyException.class, () -> other.lock(name + "/b").acquire(ofMillis(500)));
    }

    @Test
    void grantsThatRaceWithTheCloseNeitherOverlapNorLeak() throws Exception {
        var unlocked = new AtomicInteger();
        for (int round = 0; round < 10; round++) {
            var busy = server.clientBuilder().ttl(ofSeconds(60)).build();
            var started = new CountDownLatch(8);
            for (int index = 0; index < 8; index++) {
                LockRequest lock = busy.lock(name + "/" + index % 4);
                threads.submit(() -> {
                    while (!Thread.interrupted()) {
                        try (Hold hold = lock.acquire()) {
                            started.countDown();
                            unlocked.addAndGet(isLocked(hold.name()) ? 0 : 1);
                        }
                    }
                    return null;
                });
            }
            started.await();
            busy.close();
            for (int index = 0; index < 4; index++) {
                LockInfo lock = other.get(name + "/" + index);
                assertEquals(0, lock.holderCount() + lock.waiterCount());
            }
        }
        assertEquals(0, unlocked.get());
    }

    @Test
    void threadThatExitsOrWaitsForTheEndOfTheJvmKeepsNoLock() throws Exception {
        for (String ending : List.of("hook-return", "hook-exit", "hook-join", "close-exit")) {
            end(ending);
            assertFalse(isLocked(name), ending);
        }
    }

    @Test
    void workingThreadKeepsItsLockButNotTheJvm() throws Exception {
        assertTimeout(ofSeconds(15), () -> end("hook-work"));
        assertTrue(isLocked(name));
    }

    @Test
    void warningOfAShutdownHookReachesStderr(@TempDir Path directory) throws Exception {
        Path errors = directory.resolve("stderr");
        Scenario.run(System.getProperty("java.home"), Map.of("LOCKSTEP_PROXY", server.proxy()), Redirect.to(errors.toFile()),
            "ending", "hook-work", name);
        var pending = Files.readAllLines(errors).stream().filter(line -> line.contains(PENDING)).toList();
        assertEquals(1, pending.size());
        assertTrue(pending.get(0).contains(name), pending.get(0));
    }

    @Test
    void slowLeaderIsLoggedOnceWhileTheCloseWaitsForIt() throws Exception {
        try (var warnings = new LoggedWarnings()) {
            var started = new CompletableFuture<Void>();
            var countInWork = new CompletableFuture<Integer>();
            Hold hold = onAnotherThread(client.lock(name + "/other")::acquire);
            client.lock(name + "/leader").lead(term -> {
                started.complete(null);
                Background.await(new CompletableFuture<>(), Deadline.after(ofSeconds(3)));
                countInWork.complete(warnings.containing(PENDING).size());
            });
            Background.await(started, Deadline.after(ofSeconds(20)));
            client.close();
            assertEquals(1, countInWork.getNow(null));
            assertEquals(1, warnings.containing(PENDING).size());
            assertTrue(warnings.containing(PENDING).get(0).getMessage().contains(name + "/leader"));
            assertThrows(LockLostException.class, hold::close);
        }
    }

    @Test
    @Timeout(180)
    void costOfEndingAHoldDoesNotGrowWithTheNumberOfThreads() throws Exception {
        String[] counts = Scenario.run(System.getProperty("java.home"), Map.of("LOCKSTEP_PROXY", server.proxy()), "crowd")
            .split(" ");
        assertAll(
            () -> assertTrue(Long.parseLong(counts[0]) <= Crowd.THREADS, counts[0] + " stacks were read singly"),
            () -> assertTrue(Long.parseLong(counts[1]) < 100_000, counts[1] + " bytes were allocated per hold"));
    }

    @Test
    void shutdownHookWaitsForALeadersCheckpoint() throws Exception {
        assertEquals("saved", end("hook-checkpoint"));
        assertFalse(isLocked(name));
    }

    private String end(String ending) throws Exception {
        return Scenario.run(System.getProperty("java.home"), Map.of("LOCKSTEP_PROXY", server.proxy()), "ending", ending, name);
    }

    /** The thread stays alive until the test ends it. */
    private <T> T onAnotherThread(Callable<T> acquire) throws Exception {
        return threads.submit(acquire).get();
    }

    private boolean isLocked(String lock) throws InterruptedException {
        return other.get(lock).holderCount() > 0;
    }

    private void awaitFinish() throws InterruptedException {
        Deadline limit = Deadline.after(ofSeconds(3));
        while (!client.transport.isClosed) {
            assertFalse(limit.hasPassed(), "the close has not finished");
            Thread.sleep(20);
        }
    }
}
