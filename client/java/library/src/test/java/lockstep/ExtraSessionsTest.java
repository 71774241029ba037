package lockstep;

import static java.time.Duration.ofSeconds;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.atomic.AtomicInteger;
import lockstep.testing.TestServer;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** The sessions that a client adds while its window stays full. {@link SecurityTest} covers their quota. */
@Timeout(90)
class ExtraSessionsTest {
    private static final String NAME = "/ls/test/extra";
    private static final int CALLERS = 500;

    private final Duration term = ExtraSessions.term;
    private final AtomicInteger pairs = new AtomicInteger();
    private TestServer server;
    private Tap tap;
    private LockstepClient client;

    @BeforeEach
    void start() throws Exception {
        server = TestServer.start();
        tap = new Tap(server.proxy());
        tap.hook = ExtraSessionsTest::delayAcquires;
        client = server.clientBuilder().proxies(tap.address()).ttl(ofSeconds(60)).build();
    }

    @AfterEach
    void stop() {
        ExtraSessions.term = term;
        client.close();
        tap.close();
        server.close();
    }

    @Test
    void threeAreOpenedAndCloseAfterThePeak() throws Exception {
        ExtraSessions.term = ofSeconds(4);
        Callers callers = load();
        try (callers) {
            Callers.await("four sessions", () -> activeCount() == 4);
            for (int i = 0; i < 100; i++) {
                assertTrue(activeCount() <= 4);
                Thread.sleep(10);
            }
        }
        Callers.await("the closes", () -> count("close-session") == count("open-session") - 1);
        Callers.await("one session", () -> client.sessions().size() == 1);
    }

    @Test
    void successorIsOpenedBeforeTheCloseAndNoCallerWaitsForIt() throws Exception {
        ExtraSessions.term = ofSeconds(2);
        var gate = new CountDownLatch(1);
        tap.hook = request -> {
            delayAcquires(request);
            if (request.method().equals("open-session") && count("open-session") > 2) {
                gate.await();
            }
        };
        Callers callers = load();
        try (callers) {
            Callers.await("an extra session", () -> client.sessions().size() > 1);
            Session extra = client.sessions().get(1);
            Callers.await("the end of its term", () -> !extra.takesClaims());
            int before = pairs.get();
            Thread.sleep(1_000);
            assertTrue(pairs.get() > before);
            assertEquals(0, count("close-session"));
            gate.countDown();
            Callers.await("the close", extra::isOver);
        } finally {
            gate.countDown();
        }
    }

    @Test
    void longHoldsKeepOnlyAFewOpen() throws Exception {
        ExtraSessions.term = ofSeconds(1);
        Map<String, Hold> keptBySession = new ConcurrentHashMap<>();
        var callers = new Callers(CALLERS, index -> {
            Hold hold = client.lock(NAME + pairs.incrementAndGet()).acquire();
            if (keptBySession.putIfAbsent(hold.session(), hold) != null) {
                hold.close();
            }
        });
        try (callers) {
            Callers.await("six extra sessions", () -> keptBySession.size() >= 7);
            Thread.sleep(2_500);
        }
        assertEquals(7, keptBySession.size());
        assertTrue(keptBySession.values().stream().allMatch(Hold::isHeld));
        keptBySession.values().forEach(Hold::close);
        Callers.await("one session", () -> client.sessions().size() == 1);
    }

    private Callers load() {
        return new Callers(CALLERS, index -> {
            client.lock(NAME + index).acquire().close();
            pairs.incrementAndGet();
        });
    }

    private long activeCount() {
        List<Session> sessions = client.sessions();
        return sessions.stream().filter(Session::takesClaims).count();
    }

    private long count(String method) {
        return tap.requests.stream().filter(request -> request.method().equals(method)).count();
    }

    private static void delayAcquires(Tap.Request request) throws InterruptedException {
        Thread.sleep(request.isAcquire() ? 50 : 0);
    }
}
