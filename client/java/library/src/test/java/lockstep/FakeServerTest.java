package lockstep;

import static java.time.Duration.ofMillis;
import static java.time.Duration.ofMinutes;
import static java.time.Duration.ofSeconds;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.util.concurrent.ExecutionException;
import java.util.concurrent.LinkedBlockingQueue;
import lockstep.testing.FakeServer;
import lockstep.testing.TestServer;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** Runs the same checks on the fake and on a real server, and tests the fake's controls. */
@Timeout(60)
class FakeServerTest {
    private static final String NAME = "/ls/test/lock";

    @Test
    void fakePassesTheCommonChecks() throws Exception {
        try (var server = FakeServer.start()) {
            check(server.clientBuilder());
        }
    }

    @Test
    void realServerPassesTheCommonChecks() throws Exception {
        try (var server = TestServer.start()) {
            check(server.clientBuilder());
        }
    }

    @Test
    void revokeTakesEffectBeforeItReturnsAndKeepsTheLockDelay() throws Exception {
        try (var server = FakeServer.start(); var client = server.clientBuilder().ttl(ofSeconds(60)).build()) {
            Lease lease = client.lock(NAME).acquireLease(ofMinutes(1));
            server.revoke(NAME);
            assertThrows(LockLostException.class, () -> lease.renew(ofMinutes(1)));

            Hold unrelated = client.lock(NAME + "/other").acquire();
            Hold hold = client.lock(NAME).withLockDelay(ofMinutes(1)).acquire();
            server.revoke(NAME);
            assertThrows(LockLostException.class, hold::fence);
            assertTrue(client.lock(NAME).tryAcquire().isEmpty());
            unrelated.close();
        }
    }

    @Test
    void leaderIsElectedAgainAfterEitherKindOfRevoke() throws Exception {
        try (var server = FakeServer.start(); var client = server.clientBuilder().build()) {
            var fences = new LinkedBlockingQueue<Long>();
            client.lock(NAME).lead(hold -> {
                fences.add(hold.fence());
                Thread.sleep(60_000);
            });
            long first = fences.take();
            server.revoke(NAME);
            long second = fences.take();
            server.requestRevoke(NAME);
            assertTrue(first < second && second < fences.take());
        }
    }

    @Test
    void unsupportedCallsFailInsteadOfWaiting() throws Exception {
        try (var server = FakeServer.start(); var client = server.clientBuilder().build()) {
            assertEquals("UNSUPPORTED", assertThrows(LockstepException.class, client.observe(NAME)::next).reason());
            assertEquals("UNSUPPORTED", assertThrows(LockstepException.class, () -> client.check(NAME, 1)).reason());
            assertThrows(ExecutionException.class, client.partitions(NAME, 2).run(partition -> {})::await);
        }
    }

    private static void check(LockstepClient.Builder settings) throws Exception {
        try (var client = settings.build()) {
            try (var rival = settings.clientId("rival").build()) {
                rival.lock(NAME).withValue("old").acquire().setValue("new");
                var busy = assertThrows(LockBusyException.class, () -> client.lock(NAME).acquire(ofMillis(50)));
                assertEquals("rival", busy.holders().get(0).clientId());
                assertEquals("new", busy.holders().get(0).value());
            }
            checkReaders(client);
            checkPermits(client.semaphore(NAME + "/permits", 2));
            checkTimeLimits(client);
        }
    }

    private static void checkReaders(LockstepClient client) throws Exception {
        LockRequest reader = client.sharedLock(NAME);
        try (Hold first = reader.tryAcquire().orElseThrow(); Hold second = reader.acquire()) {
            assertEquals(first.fence(), second.fence());
            Election writer = client.lock(NAME).lead(hold -> {});
            while (client.get(NAME).waiterCount() == 0) {
                Thread.sleep(20);
            }
            assertTrue(reader.tryAcquire().isEmpty(), "a reader overtook the writer");
            writer.close();
            assertEquals(0, client.get(NAME).waiterCount());
        }
    }

    private static void checkPermits(LockRequest permit) throws Exception {
        Hold first = permit.acquire();
        assertEquals(1, permit.acquire().slot());
        assertTrue(permit.tryAcquire().isEmpty());
        first.close();
        assertEquals(0, permit.acquire().slot());
    }

    private static void checkTimeLimits(LockstepClient client) throws Exception {
        LockRequest lock = client.lock(NAME);
        Lease expiring = lock.acquireLease(ofSeconds(2));
        Hold limited = lock.withMaxHold(ofSeconds(1)).acquire();
        assertFalse(expiring.isHeld());
        Lease lease = lock.withLockDelay(ofMinutes(1)).acquireLease(ofSeconds(5));
        assertFalse(limited.isHeld());
        try (Lease resumed = client.resumeLease(NAME, lease.key(), ofMinutes(1))) {
            assertEquals(lease.fence(), resumed.fence());
            assertTrue(resumed.remaining().toSeconds() > 30);
        }
        lock.withMinHold(ofMinutes(1)).tryAcquire().orElseThrow().close();
        assertTrue(lock.tryAcquire().isEmpty());
    }
}
