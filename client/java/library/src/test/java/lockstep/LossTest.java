package lockstep;

import static java.time.Duration.ofSeconds;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.time.Duration;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.atomic.AtomicReference;
import lockstep.testing.TestServer;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** Which lost holds keep their locks after an outage. The conformance suite covers the rule that all libraries share. */
@Timeout(60)
class LossTest {
    private static final Duration TTL = ofSeconds(3);
    /** Shorter than the TTL, so a lock that is free by then was released. */
    private static final Duration HANDOVER = ofSeconds(2);
    private static final Duration KEEP_MAX = SessionHold.keepMax;
    private static TestServer server;
    private static long serverPid;

    private final String name = "/ls/test/" + UUID.randomUUID();
    private final LockstepClient client = server.clientBuilder().ttl(TTL).build();
    private final LockstepClient other = server.clientBuilder().ttl(ofSeconds(60)).build();
    private final ExecutorService threads = Executors.newCachedThreadPool();

    @BeforeAll
    static void startServer() throws Exception {
        List<ProcessHandle> earlier = ProcessHandle.current().children().toList();
        server = TestServer.start();
        serverPid = ProcessHandle.current().children().filter(child -> !earlier.contains(child)).findAny().orElseThrow().pid();
    }

    @AfterAll
    static void stopServer() {
        server.close();
    }

    @AfterEach
    void closeClients() {
        SessionHold.keepMax = KEEP_MAX;
        threads.shutdownNow();
        client.close();
        other.close();
    }

    @Test
    void lockIsKeptUntilItsThreadEndsOrItsHoldIsGarbage() throws Exception {
        Hold own = client.lock(name + "/own").acquire();
        var discarded = new AtomicReference<>(client.lock(name + "/discarded").acquire());
        Hold foreign = onAnotherThread(client.lock(name + "/foreign")::acquire);
        loseInAnOutage(own);
        Thread.sleep(TTL.plusSeconds(1).toMillis());
        assertTrue(isLocked(name + "/discarded") && isLocked(foreign.name()));
        discarded.set(null);
        System.gc();
        awaitFree(name + "/discarded");
        threads.shutdown();
        awaitFree(foreign.name());
        assertTrue(isLocked(own.name()));
        assertThrows(LockLostException.class, own::close);
        assertFalse(isLocked(own.name()));
    }

    @Test
    void lockIsKeptForALimitedTime() throws Exception {
        assertEquals(ofSeconds(60), KEEP_MAX);
        SessionHold.keepMax = ofSeconds(3);
        Hold hold = client.lock(name).acquire();
        loseInAnOutage(hold);
        Thread.sleep(1_000);
        assertTrue(isLocked(name));
        other.lock(name).acquire(ofSeconds(4));
        assertThrows(LockLostException.class, hold::close);
    }

    @Test
    void onlyAnAcquireOfItsOwnThreadFreesALostHold() throws Exception {
        Hold hold = client.lock(name).acquire();
        Hold bystander = client.lock(name + "/bystander").acquire();
        loseInAnOutage(hold);
        assertThrows(LockBusyException.class, () -> other.lock(name).acquire(ofSeconds(1)));
        assertTrue(onAnotherThread(client.lock(name)::tryAcquire).isEmpty());
        try (Hold next = client.lock(name).tryAcquire().orElseThrow()) {
            assertThrows(LockLostException.class, hold::close);
            assertTrue(isLocked(next.name()) && isLocked(bystander.name()));
        }
    }

    @Test
    void threadThatWaitsForTheEndOfTheJvmOrForTheRestOfASetKeepsNoLock() throws Exception {
        Hold hold = client.lock(name).acquire();
        Hold blocker = other.lock(name + "/b").acquire();
        threads.submit(() -> client.locks(List.of(name + "/a", blocker.name())).acquire());
        var started = new CompletableFuture<Hold>();
        threads.submit(() -> {
            started.complete(client.lock(name + "/joined").acquire());
            Thread.currentThread().join();
            return null;
        });
        Hold joined = started.get();
        while (other.get(blocker.name()).waiterCount() == 0) {
            Thread.sleep(20);
        }
        loseInAnOutage(hold);
        awaitFree(name + "/joined");
        awaitFree(name + "/a");
        assertTrue(isLocked(hold.name()));
        assertFalse(joined.isHeld());
    }

    @Test
    void setKeepsItsLocksUntilItIsClosed() throws Exception {
        HoldSet set = client.locks(List.of(name + "/a", name + "/b")).acquire();
        loseInAnOutage(set.holds().get(0));
        assertThrows(LockBusyException.class, () -> other.lock(name + "/b").acquire(ofSeconds(1)));
        assertTrue(isLocked(name + "/a"));
        assertThrows(LockLostException.class, set::close);
        assertFalse(isLocked(name + "/a") || isLocked(name + "/b"));
    }

    @Test
    void revokedOrOverlongHoldKeepsNoSession() throws Exception {
        Hold revoked = client.lock(name).acquire();
        Hold overlong = client.lock(name + "/overlong").withMaxHold(ofSeconds(6)).acquire();
        loseInAnOutage(revoked);
        Thread.sleep(500);
        assertTrue(isLocked(name));
        server.revoke(name);
        Deadline limit = Deadline.after(ofSeconds(10));
        while (!client.sessions().isEmpty()) {
            assertFalse(limit.hasPassed(), "the session is still renewed");
            Thread.sleep(20);
        }
        assertFalse(revoked.isHeld() || overlong.isHeld());
    }

    /** Stops the server until the hold is lost. Sessions do not expire meanwhile. */
    private static void loseInAnOutage(Hold hold) throws Exception {
        signal("STOP");
        try {
            hold.lost().toCompletableFuture().get();
            Thread.sleep(500);
        } finally {
            signal("CONT");
        }
    }

    private static void signal(String signal) throws Exception {
        assertEquals(0, new ProcessBuilder("sh", "-c", "kill -" + signal + " " + serverPid).start().waitFor());
    }

    /** The thread stays alive until the test ends it. */
    private <T> T onAnotherThread(Callable<T> acquire) throws Exception {
        return threads.submit(acquire).get();
    }

    private void awaitFree(String lock) throws InterruptedException {
        other.lock(lock).acquire(HANDOVER).close();
    }

    private boolean isLocked(String lock) throws InterruptedException {
        return other.get(lock).holderCount() > 0;
    }
}
