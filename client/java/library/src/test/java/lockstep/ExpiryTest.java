package lockstep;

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.time.Duration.ofMinutes;
import static java.time.Duration.ofSeconds;
import static java.util.concurrent.TimeUnit.SECONDS;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;

import com.sun.net.httpserver.HttpExchange;
import com.sun.net.httpserver.HttpServer;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.util.List;
import java.util.Map;
import java.util.Queue;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.atomic.AtomicInteger;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** The calls that end a lost session, against a proxy that grants locks but renews nothing. */
@Timeout(60)
class ExpiryTest {
    private static final String NAME = "/ls/test/lock";
    private static final String EXPIRE = "expire-session";
    private static final String CLOSE = "close-session";

    private record Answer(int status, String body) {}

    private static final Answer ENDED = new Answer(200, "{\"released_total\": 1}");
    private static final Answer OUTAGE = new Answer(503, "{\"reason\": \"NO_QUORUM\", \"detail\": \"\"}");

    private final Queue<Answer> expiryAnswers = new ConcurrentLinkedQueue<>();
    private final BlockingQueue<String> endings = new LinkedBlockingQueue<>();
    private final Queue<String> retries = new ConcurrentLinkedQueue<>();
    private final AtomicInteger releases = new AtomicInteger();
    private volatile Answer releaseAnswer = new Answer(200, "{\"released\": true}");
    private volatile Answer keepAliveAnswer = OUTAGE;
    private HttpServer proxy;
    private LockstepClient client;

    @BeforeEach
    void start() throws IOException {
        proxy = HttpServer.create(new InetSocketAddress("127.0.0.1", 0), 0);
        proxy.createContext("/", this::serve);
        proxy.start();
        client = LockstepClient.builder(Map.of()).proxies("127.0.0.1:" + proxy.getAddress().getPort()).ttl(ofSeconds(1))
            .listener(new Listener() {
                @Override
                public void onRetry(String operation, LockstepException error) {
                    retries.add(operation);
                }
            }).build();
    }

    @AfterEach
    void stop() {
        client.close();
        proxy.stop(0);
    }

    @Test
    void expiryIsRetriedThroughAnOutage() throws Exception {
        expiryAnswers.addAll(List.of(OUTAGE, new Answer(502, "bad gateway"), ENDED));
        client.lock(NAME).withLockDelay(ofMinutes(1)).acquire().close();
        loseAndClose();
        expect(EXPIRE, EXPIRE, EXPIRE, CLOSE);
    }

    @Test
    void anyOtherResultIsFollowedByTheCloseWithoutARetry() throws Exception {
        for (Answer answer : List.of(new Answer(404, "{\"reason\": \"UNSUPPORTED\", \"detail\": \"\"}"),
                new Answer(404, "not found"), new Answer(403, "forbidden"), new Answer(501, "not implemented"))) {
            expiryAnswers.add(answer);
            loseAndClose();
            expect(EXPIRE, CLOSE);
        }
        assertFalse(retries.contains(EXPIRE));
    }

    @Test
    void unconfirmedReleaseWithALockDelayPreventsTheExpiry() throws Exception {
        releaseAnswer = OUTAGE;
        client.lock(NAME).withLockDelay(ofMinutes(1)).acquire().close();
        expect(CLOSE);
    }

    @Test
    void sessionThatIsLostAfterTheCloseIsOnlyClosed() throws Exception {
        client.lock(NAME).lead(hold -> {
            client.close();
            Background.await(new CompletableFuture<>(), Deadline.after(ofSeconds(2)));
        }).await();
        expect(CLOSE);
    }

    @Test
    void expiryIsSentIfTheCloseFollowsTheLoss() throws Exception {
        Hold hold = client.lock(NAME).acquire();
        hold.lost().toCompletableFuture().get();
        assertNull(endings.poll(1, SECONDS));
        client.close();
        expect(EXPIRE, CLOSE);
        assertThrows(LockLostException.class, hold::close);
    }

    @Test
    void releaseThatWasPendingAtTheLossIsDeliveredBesideAKeptHold() throws Exception {
        releaseAnswer = OUTAGE;
        Hold hold = client.lock(NAME).acquire();
        client.lock(NAME + "/released").withLockDelay(ofMinutes(1)).acquire().close();
        hold.lost().toCompletableFuture().get();
        releaseAnswer = new Answer(200, "{\"released\": true}");
        assertNull(endings.poll(1, SECONDS));
        assertThrows(LockLostException.class, hold::close);
        // An unconfirmed release with a lock-delay would prevent the expiry.
        expect(EXPIRE, CLOSE);
    }

    @Test
    void holdThatIsLostBeforeItsSessionIsKeptToo() throws Exception {
        // A changed counter withholds the hold's renewal until the session can be read.
        keepAliveAnswer = new Answer(200, "{\"valid_ms\": 1000, \"waited_ms\": 0, \"change_counter\": 1}");
        Hold hold = client.lock(NAME).acquire();
        hold.lost().toCompletableFuture().get();
        Thread.sleep(1_500);
        assertEquals(0, releases.get());
        client.lock(NAME).acquire();
        assertEquals(1, releases.get());
        assertThrows(LockLostException.class, hold::close);
    }

    private void loseAndClose() throws Exception {
        Hold hold = client.lock(NAME).acquire();
        hold.lost().toCompletableFuture().get();
        assertThrows(LockLostException.class, hold::close);
    }

    private void expect(String... methods) throws InterruptedException {
        for (String method : methods) {
            assertEquals(method, endings.poll(10, SECONDS));
        }
    }

    private void serve(HttpExchange exchange) throws IOException {
        try (exchange) {
            exchange.getRequestBody().readAllBytes();
            String method = exchange.getRequestURI().getPath().replace("/v1/", "");
            if (method.equals(EXPIRE) || method.equals(CLOSE)) {
                endings.add(method);
            }
            Answer answer = switch (method) {
                case "open-session" ->
                    new Answer(200, "{\"session\": \"s\", \"session_id\": \"0:1\", \"valid_ms\": 1000, \"waited_ms\": 0}");
                case "acquire" -> new Answer(200, "{\"outcome\": \"OUTCOME_GRANTED\", "
                    + "\"grant\": {\"token\": 1, \"fence\": 1, \"slot\": 0, \"release_requested\": false}}");
                case "keep-alive" -> keepAliveAnswer;
                case "release" -> {
                    releases.incrementAndGet();
                    yield releaseAnswer;
                }
                case EXPIRE -> expiryAnswers.isEmpty() ? ENDED : expiryAnswers.remove();
                case CLOSE -> ENDED;
                default -> OUTAGE;
            };
            byte[] body = answer.body().getBytes(UTF_8);
            exchange.sendResponseHeaders(answer.status(), body.length);
            exchange.getResponseBody().write(body);
        }
    }
}
