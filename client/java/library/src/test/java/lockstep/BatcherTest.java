package lockstep;

import static java.time.Duration.ofMillis;
import static java.time.Duration.ofSeconds;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTimeout;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.net.URI;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Callable;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.FutureTask;
import java.util.function.Function;
import java.util.stream.IntStream;
import lockstep.testing.FakeServer;
import lockstep.testing.TestServer;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** How batches treat threads. The conformance suite covers the protocol's rules. */
@Timeout(60)
class BatcherTest {
    private static final String NAME = "/ls/test/batches";
    private static final int CALLERS = 40;

    private record Caller<T>(Thread thread, FutureTask<T> task) {}

    @Test
    void interruptAffectsNoOtherCallOfItsBatch() throws Exception {
        try (var server = TestServer.start();
             var relay = new Relay(URI.create(server.proxy()).getAuthority());
             var client = server.clientBuilder().proxies(relay.address()).ttl(ofSeconds(60)).build();
             var warnings = new LoggedWarnings()) {
            client.lock(NAME).acquire().close();
            relay.isFrozen = true;
            List<Caller<Hold>> acquires = acquireAll(client);
            Thread.sleep(300);
            assertTrue(relay.accepted.get() < CALLERS, "each acquire has its own connection");
            for (Caller<Hold> caller : acquires.subList(0, CALLERS / 2)) {
                caller.thread().interrupt();
                var failure = assertTimeout(ofMillis(500), () -> assertThrows(ExecutionException.class, caller.task()::get));
                assertInstanceOf(InterruptedException.class, failure.getCause());
            }
            relay.isFrozen = false;
            List<Hold> holds = results(acquires.subList(CALLERS / 2, CALLERS));

            relay.isFrozen = true;
            List<Caller<Boolean>> releases = holds.stream().map(hold -> spawn(() -> {
                hold.close();
                return Thread.interrupted();
            })).toList();
            Thread.sleep(300);
            releases.forEach(caller -> caller.thread().interrupt());
            relay.isFrozen = false;
            assertFalse(results(releases).contains(false), "a release cleared an interrupt");

            assertTrue(client.transport.batchPause.allows(Method.ACQUIRE), "a batch failed");
            assertEquals(List.of(), warnings.containing("retrying"));
            for (int i = 0; i < CALLERS; i++) {
                client.lock(NAME + "/" + i).acquire(ofSeconds(5)).close();
            }
        }
    }

    @Test
    void readersOfOneLockShareRequests() throws Exception {
        assertTrue(connectionsOfWaiters(client -> client.sharedLock(NAME)) < CALLERS / 2);
    }

    @Test
    void writersOfOneLockAreSentAlone() throws Exception {
        assertTrue(connectionsOfWaiters(client -> client.lock(NAME)) >= CALLERS);
    }

    @Test
    void readerIsContendedOnlyWhileAWriterIsPending() {
        try (var client = LockstepClient.builder(Map.of()).proxies("127.0.0.1:1").build()) {
            var session = new Session(client, "test", Session.Kind.REGULAR);
            assertFalse(session.claim(client.sharedLock(NAME)).isContended);
            Claim writer = session.claim(client.lock(NAME));
            assertTrue(writer.isContended);
            assertTrue(session.claim(client.sharedLock(NAME)).isContended);
            session.forget(writer, false);
            assertFalse(session.claim(client.sharedLock(NAME)).isContended);
            assertTrue(session.claim(client.semaphore(NAME, 2)).isContended);
        }
    }

    /** Counts the connections that concurrent acquires open before any is answered. */
    private static int connectionsOfWaiters(Function<LockstepClient, LockRequest> describe) throws Exception {
        try (var server = TestServer.start();
             var relay = new Relay(URI.create(server.proxy()).getAuthority());
             var client = server.clientBuilder().proxies(relay.address()).ttl(ofSeconds(60)).build()) {
            LockRequest lock = describe.apply(client);
            lock.acquire().close();
            relay.isFrozen = true;
            // A call joins a batch only while others are in flight. Unlike long polls, these tries count until their replies.
            List<Caller<Void>> tries = IntStream.range(0, 10).mapToObj(i -> BatcherTest.<Void>spawn(() -> {
                client.lock(NAME + "/" + i).tryAcquire().orElseThrow().close();
                return null;
            })).toList();
            Thread.sleep(300);
            int earlier = relay.accepted.get();
            // Starting a thread can take longer than a batch waits.
            var start = new CountDownLatch(1);
            List<Caller<Void>> callers = IntStream.range(0, CALLERS).mapToObj(i -> BatcherTest.<Void>spawn(() -> {
                start.await();
                lock.acquire().close();
                return null;
            })).toList();
            start.countDown();
            Thread.sleep(1_000);
            int connections = relay.accepted.get() - earlier;
            relay.isFrozen = false;
            results(tries);
            results(callers);
            return connections;
        }
    }

    @Test
    void fakeServesConcurrentCallersWithoutWarnings() throws Exception {
        try (var server = FakeServer.start();
             var relay = new Relay(URI.create(server.proxy()).getAuthority());
             var client = server.clientBuilder().proxies(relay.address()).build();
             var warnings = new LoggedWarnings()) {
            relay.delayMs = 20;
            for (int round = 0; round < 20 && client.transport.batchPause.allows(Method.ACQUIRE); round++) {
                results(results(acquireAll(client)).stream().map(hold -> spawn(() -> {
                    hold.close();
                    return null;
                })).toList());
            }
            assertFalse(client.transport.batchPause.allows(Method.ACQUIRE), "no batch was refused");
            assertEquals(List.of(), warnings.containing(""));
        }
    }

    private static List<Caller<Hold>> acquireAll(LockstepClient client) {
        List<Caller<Hold>> callers = new ArrayList<>();
        for (int i = 0; i < CALLERS; i++) {
            LockRequest lock = client.lock(NAME + "/" + i);
            callers.add(spawn(() -> lock.tryAcquire().orElseThrow()));
        }
        return callers;
    }

    private static <T> Caller<T> spawn(Callable<T> work) {
        var task = new FutureTask<>(work);
        var thread = new Thread(task);
        thread.start();
        return new Caller<>(thread, task);
    }

    private static <T> List<T> results(List<Caller<T>> callers) throws Exception {
        List<T> results = new ArrayList<>();
        for (Caller<T> caller : callers) {
            results.add(caller.task().get());
        }
        return results;
    }
}
