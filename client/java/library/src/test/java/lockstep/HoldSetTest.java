package lockstep;

import static java.time.Duration.ofMinutes;
import static java.time.Duration.ofSeconds;
import static java.util.concurrent.TimeUnit.SECONDS;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.net.URI;
import java.time.Duration;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.LongSupplier;
import java.util.stream.IntStream;
import lockstep.testing.TestServer;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** A set's fences are cheap, and still fail as soon as any of its locks does. */
@Timeout(60)
class HoldSetTest {
    private static TestServer server;

    private final LongSupplier wallClock = Validity.wallClock;
    private final String prefix = "/ls/test/" + UUID.randomUUID();
    private final String first = prefix + "/a";
    private final String second = prefix + "/b";
    private Relay relay;
    private LockstepClient client;

    @BeforeAll
    static void startServer() throws Exception {
        server = TestServer.start();
    }

    @AfterAll
    static void stopServer() {
        server.close();
    }

    @BeforeEach
    void connect() throws Exception {
        relay = new Relay(URI.create(server.proxy()).getAuthority());
        client = server.clientBuilder().proxies(relay.address()).ttl(ofSeconds(60)).build();
    }

    @AfterEach
    void disconnect() throws Exception {
        relay.isFrozen = false;
        client.close();
        relay.close();
        Validity.wallClock = wallClock;
    }

    @Test
    void setThatOutlastsItsTimeoutCountsItsLocks() throws Exception {
        client.lock(first).acquire().close();
        relay.delayMs = 5;
        var set = client.locks(IntStream.range(0, 1_000).mapToObj(index -> prefix + "/" + index).toList());
        String message = assertThrows(UnavailableException.class, () -> set.acquire(Duration.ofMillis(100))).getMessage();
        assertTrue(message.matches("acquired [1-9]\\d* of 1000 locks.*"), message);
        assertFalse(message.contains("no answer"), message);
        relay.isFrozen = true;
        message = assertThrows(UnavailableException.class, () -> set.acquire(Duration.ofMillis(100))).getMessage();
        relay.isFrozen = false;
        assertTrue(message.contains("acquired 0 of 1000 locks") && message.contains("no answer"), message);
    }

    @Test
    void eachFenceChecksAConstantNumberOfLocks() throws Exception {
        List<String> names = IntStream.range(0, 100).mapToObj(index -> prefix + "/" + index).toList();
        try (var set = client.locks(names).acquire()) {
            var reads = new AtomicInteger();
            Validity.wallClock = () -> {
                reads.incrementAndGet();
                return wallClock.getAsLong();
            };
            set.holds().forEach(hold -> assertEquals(hold.fence(), set.fenceOf(hold.name())));
            assertTrue(reads.get() < 10 * names.size(), reads + " reads of the clock");
        }
    }

    @Test
    void passedDeadlineFailsEveryFenceBeforeItsTimerFires() throws Exception {
        Hold blocker = client.lock(second).acquire();
        Background.at(Deadline.after(ofSeconds(2)), () -> Background.POOL.execute(blocker::close));
        HoldSet set = client.locks(List.of(first, second)).withMaxHold(ofSeconds(4)).acquire();
        var resumed = new CompletableFuture<Void>();
        try {
            Background.at(Deadline.now(), resumed::join);
            set.fenceOf(second);
            Thread.sleep(set.holds().get(0).remaining().toMillis() + 20);
            assertFalse(set.lost().toCompletableFuture().isDone());
            assertTrue(set.holds().get(1).isHeld());
            assertThrows(LockLostException.class, () -> set.fenceOf(second));
            assertTrue(set.lost().toCompletableFuture().get(10, SECONDS).getMessage().startsWith(first));
        } finally {
            resumed.complete(null);
        }
    }

    @Test
    void suspendFailsEveryFenceUntilTheClusterConfirms() throws Exception {
        try (var set = acquireWithShortFirstLock()) {
            long fence = set.fenceOf(second);
            relay.isFrozen = true;
            WallClock.step(ofSeconds(40));
            assertTrue(set.holds().get(1).isHeld());
            assertThrows(UnavailableException.class, () -> set.fenceOf(second));
            relay.isFrozen = false;
            awaitHeld(set.holds().get(0));
            assertEquals(fence, set.fenceOf(second));
        }
    }

    @Test
    void suspendIsNoticedAfterTheWallClockWasSetBack() throws Exception {
        try (var set = client.locks(List.of(first, second)).acquire()) {
            set.fenceOf(second);
            WallClock.step(ofMinutes(-10));
            set.holds().get(0).state.extend(Validity.endingNow().plusMillis(30_000));
            relay.isFrozen = true;
            WallClock.step(ofMinutes(1));
            assertThrows(UnavailableException.class, () -> set.fenceOf(second));
            relay.isFrozen = false;
        }
    }

    @Test
    void renewedSetOutlastsItsFirstDeadline() throws Exception {
        try (var renewing = server.clientBuilder().ttl(ofSeconds(2)).build();
             var set = renewing.locks(List.of(first, second)).acquire()) {
            long fence = set.fenceOf(second);
            Thread.sleep(2_500);
            assertEquals(fence, set.fenceOf(second));
        }
    }

    @Test
    void lostOrReleasedLockFailsEveryFenceAtOnce() throws Exception {
        HoldSet lost = client.sharedLocks(List.of(first, second)).acquire();
        HoldSet released = client.sharedLocks(List.of(first, second)).acquire();
        lost.fenceOf(second);
        lost.holds().get(0).state.lose(SessionHold.ENDED);
        assertThrows(LockLostException.class, () -> lost.fenceOf(second));
        released.fenceOf(second);
        released.holds().get(0).close();
        assertThrows(LockLostException.class, () -> released.fenceOf(second));
        assertFalse(released.lost().toCompletableFuture().isDone());
    }

    @Test
    void closeOfTheClientIsReportedToEarlyAndLateSubscribers() throws Exception {
        HoldSet set = client.locks(List.of(first, second)).acquire();
        var early = set.holds().get(0).lost().toCompletableFuture();
        client.close();
        assertThrows(LockLostException.class, () -> set.fenceOf(second));
        for (var loss : List.of(early, set.holds().get(1).lost(), set.lost())) {
            assertTrue(loss.toCompletableFuture().get(10, SECONDS).getMessage().endsWith(HoldState.CLIENT_CLOSED));
        }
    }

    private HoldSet acquireWithShortFirstLock() throws InterruptedException {
        return LockSetRequest.of(client, List.of(first, second),
            name -> client.lock(name).withMaxHold(ofSeconds(name.equals(first) ? 30 : 0))).acquire();
    }

    private static void awaitHeld(Hold hold) throws InterruptedException {
        Deadline limit = Deadline.after(ofSeconds(20));
        while (!hold.isHeld()) {
            assertFalse(limit.hasPassed(), "the hold is still unconfirmed");
            Thread.sleep(10);
        }
    }
}
