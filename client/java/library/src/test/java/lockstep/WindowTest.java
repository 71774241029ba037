package lockstep;

import static java.time.Duration.ofSeconds;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.stream.LongStream;
import java.util.stream.Stream;
import lockstep.testing.TestServer;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** The limit on a session's acquires in transit, and their request ids. */
@Timeout(60)
class WindowTest {
    private static final String NAME = "/ls/test/window";
    private static final int CALLERS = 200;

    private final CountDownLatch gate = new CountDownLatch(1);
    private TestServer server;
    private Tap tap;
    private LockstepClient client;

    @BeforeEach
    void start() throws Exception {
        server = TestServer.start();
        tap = new Tap(server.proxy());
        client = server.clientBuilder().proxies(tap.address()).ttl(ofSeconds(60)).build();
    }

    @AfterEach
    void stop() {
        gate.countDown();
        client.close();
        tap.close();
        server.close();
    }

    @Test
    void burstBehindStalledAcquiresMakesNoneStale() throws Exception {
        stall("acquire", "cancel");
        var granted = new CountDownLatch(CALLERS);
        var callers = new Callers(CALLERS, index -> {
            client.lock(NAME + index).acquire().close();
            granted.countDown();
            Thread.sleep(60_000);
        });
        try (callers) {
            Callers.await("a full window", () -> sentIds().size() >= 64);
            Thread.sleep(500);
            assertEquals(64, tap.acquires().stream().map(call -> call.get("name")).distinct().count());
            assertEquals(1, client.sessions().size(), "an outage has opened an extra session");
            gate.countDown();
            granted.await();
        }
        assertFalse(tap.responses.stream().anyMatch(body -> body.contains("STALE_REQUEST")));
    }

    @Test
    void abandonedAcquireKeepsItsPlaceUntilItsCancelAndAnUnsentOneUsesNoId() throws Exception {
        client.lock(NAME).acquire().close();
        stall("acquire", "cancel");
        var callers = new Callers(CALLERS, index -> client.lock(NAME + index).tryAcquire());
        try (callers) {
            Callers.await("a full window", () -> sentIds().size() >= 65);
        }
        var next = new Callers(1, index -> client.lock(NAME).tryAcquire().orElseThrow().close());
        try (next) {
            Thread.sleep(500);
            assertEquals(65, sentIds().size());
            gate.countDown();
            Callers.await("the next acquire", () -> sentIds().size() > 65);
        }
        assertEquals(LongStream.rangeClosed(1, 66).boxed().toList(), sentIds().subList(0, 66));
    }

    @Test
    void queuedWaitersLeaveTheWindow() throws Exception {
        Hold blocker = client.lock(NAME).acquire();
        var callers = new Callers(CALLERS, index -> client.lock(NAME).acquire().close());
        try (blocker; callers; var observer = server.clientBuilder().build()) {
            Callers.await("all waiters", () -> observer.get(NAME).waiterCount() == CALLERS);
            assertTrue(tap.requests.stream().anyMatch(request -> request.method().equals("cancel")), "no barrier was sent");
        }
    }

    @Test
    void interruptsThatRaceWithTheWindowLeakNoLockOrPlace() throws Exception {
        var pairs = new AtomicInteger();
        client.close();
        client = server.clientBuilder().build();
        for (int round = 0; round < 10; round++) {
            int target = pairs.get() + 20 * round;
            var callers = new Callers(CALLERS, index -> {
                client.lock(NAME + index % 150).acquire().close();
                pairs.incrementAndGet();
            });
            try (callers) {
                Callers.await("some pairs", () -> pairs.get() >= target);
            }
        }
        Callers.await("empty windows", () -> client.sessions().stream().allMatch(session -> session.window.load() == 0));
        try (var rival = server.clientBuilder().build()) {
            for (int index = 0; index < 150; index++) {
                rival.lock(NAME + index).acquire(ofSeconds(10)).close();
            }
        }
    }

    @Test
    void barrierFreesOnlyTheLongPollsThatPrecedeIt() {
        List<CompletableFuture<Void>> barriers = List.of(new CompletableFuture<>(), new CompletableFuture<>());
        var window = new Window(barriers.iterator()::next, () -> {});
        List<Window.Place> places = Stream.generate(() -> window.enter(NAME)).limit(CALLERS).toList();
        places.subList(0, 64).forEach(Window.Place::onLongPoll);
        barriers.get(0).complete(null);
        assertEquals(64 + 16, places.stream().filter(place -> place.admitted.isDone()).count());
        barriers.get(1).complete(null);
        assertEquals(64 + 64, places.stream().filter(place -> place.admitted.isDone()).count());
    }

    @Test
    void lockNamesTakeTurns() {
        var window = new Window(CompletableFuture::new, () -> {});
        List<Window.Place> crowd = Stream.generate(() -> window.enter("crowded")).limit(CALLERS).toList();
        Window.Place other = window.enter("other");
        crowd.subList(0, 2).forEach(Window.Place::leave);
        assertTrue(other.admitted.isDone());
    }

    private void stall(String... methods) {
        tap.hook = request -> {
            if (Stream.of(methods).anyMatch(request.method()::startsWith)) {
                gate.await();
            }
        };
    }

    private List<Long> sentIds() {
        return tap.acquires().stream().map(call -> call.get("request_id").getAsLong()).distinct().sorted().toList();
    }
}
