package lockstep;

import static java.time.Duration.ZERO;
import static java.time.Duration.ofMillis;
import static java.time.Duration.ofMinutes;
import static java.time.Duration.ofSeconds;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTimeout;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.net.URI;
import java.time.Duration;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.Executors;
import lockstep.testing.TestServer;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.function.Executable;

/** Leadership queries, discarded holds, nested acquires and short timeouts. */
@Timeout(60)
class SituationsTest {
    private static final String OWN = "this client holds it";
    private static final Duration SHORT = ofMillis(200);
    private static TestServer server;

    private final String name = "/ls/test/" + UUID.randomUUID();
    private final LockstepClient client = server.clientBuilder().ttl(ofSeconds(3)).build();
    private final LockstepClient other = server.clientBuilder().build();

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
        client.close();
        other.close();
        Validity.wallClock = System::currentTimeMillis;
    }

    @Test
    void everyHandleOfAnElectionKnowsWhetherItsClientLeads() throws Exception {
        Hold reader = client.sharedLock(name).acquire();
        Election election = client.lock(name).lead(hold -> Thread.sleep(60_000));
        assertFalse(election.isLeader());
        reader.close();
        while (!election.isLeader()) {
            Thread.sleep(20);
        }
        assertTrue(client.lock(name).isLeader());
        assertFalse(other.lock(name).isLeader());
        election.close();
        assertFalse(election.isLeader());
    }

    @Test
    void suspendedClientDoesNotClaimToLead() throws Exception {
        try (Hold hold = other.lock(name).acquire()) {
            assertTrue(other.lock(name).isLeader());
            WallClock.step(ofMinutes(1));
            assertFalse(other.lock(name).isLeader());
            assertFalse(hold.state.wasFenceWithheld(), "a health check would restart work that has finished");
        }
    }

    @Test
    void onlyDiscardedHoldsThatAreRenewedAreLoggedAndTheyStayHeld() throws Exception {
        try (var warnings = new LoggedWarnings(); var kept = client.lock(name + "/kept").acquire()) {
            client.lock(name + "/lost").withMaxHold(ofSeconds(1)).acquire().lost().toCompletableFuture().get();
            client.lock(name + "/released").acquire().close();
            client.lock(name + "/lease").acquireLease(ofMinutes(1));
            client.lock(name + "/leader").lead(hold -> Thread.sleep(60_000));
            client.partitions(name + "/group", 2).run(partition -> Thread.sleep(60_000));
            other.lock(name + "/closed").acquire();
            other.close();
            assertTrue(client.lock(name + "/single").tryAcquire().isPresent());
            assertTrue(client.locks(List.of(name + "/set")).tryAcquire().isPresent());
            for (int i = 0; i < 4; i++) {
                System.gc();
                Thread.sleep(1_000);
            }
            assertEquals(1, warnings.containing(name + "/single was never released").size());
            assertEquals(1, warnings.containing(name + "/set was never released").size());
            assertEquals(2, warnings.containing("never released").size());
            assertEquals(1, client.get(name + "/single").holderCount());
            assertTrue(kept.isHeld());
        }
    }

    @Test
    void busyErrorTellsAnOwnHoldFromAnotherWithTheSameClientId() throws Exception {
        Hold hold = client.lock(name).acquire();
        assertTrue(blamesOwnHold(client.lock(name)));
        assertTrue(blamesOwnHold(client.sharedLock(name)));
        assertFalse(blamesOwnHold(other.lock(name)));
        hold.close();

        Lease lease = client.lock(name).acquireLease(ofMinutes(1));
        assertTrue(blamesOwnHold(client.lock(name)));
        other.resumeLease(name, lease.key(), ofMinutes(1)).close();
        other.lock(name).acquire();
        assertFalse(blamesOwnHold(client.lock(name)));
    }

    @Test
    void longWaitsLogOneWarningPerOwnHold() throws Exception {
        var threads = Executors.newCachedThreadPool();
        try (var warnings = new LoggedWarnings()) {
            LockRequest nested = other.lock(name + "/nested");
            LockRequest contended = other.lock(name + "/contended");
            LockRequest permit = other.semaphore(name + "/permits", 2);
            nested.acquire();
            permit.acquire();
            client.semaphore(name + "/permits", 2).acquire();
            Hold first = contended.acquire();
            for (LockRequest request : List.of(nested, nested, contended, contended, permit)) {
                threads.submit(() -> request.acquire());
            }
            Thread.sleep(6_000);
            first.close();
            assertEquals(List.of(), warnings.containing(OWN));
            Thread.sleep(6_500);
            assertEquals(1, warnings.containing(OWN).size());
            assertTrue(warnings.containing(OWN).get(0).getMessage().contains(name + "/nested"));
        } finally {
            threads.shutdownNow();
        }
    }

    @Test
    void timeoutIsPromptWhileFrozenAndCloseDeliversTheCancels() throws Exception {
        try (var relay = relay()) {
            try (var cutOff = server.clientBuilder().proxies(relay.address()).build()) {
                cutOff.lock(name).acquire().close();
                relay.isFrozen = true;
                assertPromptlyUnavailable(() -> cutOff.lock(name).acquireLease(ofMinutes(1), SHORT));
                assertPromptlyUnavailable(() -> cutOff.lock(name).acquire(SHORT));
                assertPromptlyUnavailable(() -> cutOff.locks(List.of(name)).acquire(SHORT));
                assertPromptlyUnavailable(() -> cutOff.lock("/ls/no-session/lock").acquire(SHORT));
                relay.isFrozen = false;
            }
            assertTrue(other.lock(name).tryAcquire().isPresent());
        }
    }

    @Test
    void interruptedSetReleasesInTheBackground() throws Exception {
        other.lock(name + "/b").acquire();
        try (var relay = relay(); var cutOff = server.clientBuilder().proxies(relay.address()).build()) {
            LockSetRequest both = cutOff.locks(List.of(name + "/a", name + "/b"));
            var waiter = new Thread(() -> assertThrows(InterruptedException.class, both::acquire));
            waiter.start();
            while (other.get(name + "/b").waiterCount() == 0) {
                Thread.sleep(20);
            }
            relay.isFrozen = true;
            waiter.interrupt();
            assertTimeout(ofMillis(500), () -> waiter.join());
            relay.isFrozen = false;
            other.lock(name + "/a").acquire(ofSeconds(5)).close();
        }
    }

    @Test
    void tinyTimeoutTakesFreeLocksDespiteASlowStartOrManyRoundTrips() throws Exception {
        try (var relay = relay(); var distant = server.clientBuilder().proxies(relay.address()).build()) {
            relay.delayMs = 200;
            distant.lock(name).acquire(ofMillis(1)).close();
            relay.delayMs = 30;
            distant.locks(List.of("/ls/a/lock", "/ls/b/lock", "/ls/c/lock")).acquire(ofMillis(1)).close();
        }
    }

    @Test
    void shortTimeoutsLeaveAProxyWhoseHandshakeHangs() throws Exception {
        try (var frozen = relay();
             var hasty = server.clientBuilder().proxies("https://" + frozen.address(), server.proxy())
                 .keepProxyOrder(true).build()) {
            frozen.isFrozen = true;
            hasty.get(name);
            hasty.transport.preferred = 0;
            assertPromptlyUnavailable(() -> hasty.lock(name).acquireLease(ofMinutes(1), SHORT));
            hasty.lock(name).acquireLease(ofMinutes(1), SHORT).close();
        }
    }

    private static Relay relay() throws IOException {
        return new Relay(URI.create(server.proxy()).getAuthority());
    }

    private static boolean blamesOwnHold(LockRequest request) {
        return assertThrows(LockBusyException.class, () -> request.acquire(ZERO)).getMessage().contains(OWN);
    }

    private static void assertPromptlyUnavailable(Executable acquire) {
        assertTimeout(ofMillis(800), () -> assertThrows(UnavailableException.class, acquire));
    }
}
