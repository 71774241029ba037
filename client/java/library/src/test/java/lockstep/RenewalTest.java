package lockstep;

import static java.time.Duration.ofSeconds;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.Lock;
import lockstep.testing.FakeServer;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** A renewal waits for no caller. A caller that lacks CPU time is simulated by keeping its mutexes. */
@Timeout(60)
class RenewalTest {
    @Test
    void renewalsNeedNoMutexOfTheClientSessionOrHold() throws Exception {
        try (var server = FakeServer.start(); var client = server.clientBuilder().ttl(ofSeconds(3)).build()) {
            Hold hold = client.lock("/ls/test/hold").acquire();
            Lease lease = client.lock("/ls/test/lease").acquireLease(ofSeconds(3));
            List<Lock> mutexes = List.of(mutex(client, LockstepClient.class), mutex(client.sessions().get(0), Session.class),
                mutex(hold.state, HoldState.class), mutex(lease.state, HoldState.class));
            mutexes.forEach(Lock::lock);
            try {
                CompletableFuture.runAsync(() -> Background.uninterruptibly(() -> {
                    lease.renew(ofSeconds(60));
                    return null;
                }), Background.POOL).get(10, TimeUnit.SECONDS);
                Thread.sleep(4_000);
                assertTrue(hold.isHeld() && lease.isHeld());
            } finally {
                mutexes.forEach(Lock::unlock);
            }
        }
    }

    @Test
    void ownerOfThePoolsLockRunsTheActionsThatArrive() {
        var lock = new CombiningLock();
        List<Thread> runners = new CopyOnWriteArrayList<>();
        Runnable post = () -> lock.post(() -> runners.add(Thread.currentThread()));
        lock.run(() -> {
            CompletableFuture.runAsync(post, Background.POOL).join();
            assertEquals(List.of(), runners);
        });
        assertEquals(List.of(Thread.currentThread()), runners);
    }

    @Test
    void lateRenewalRevivesNothing() {
        var lifetime = new Lifetime(Validity.endingNow());
        assertFalse(lifetime.extend(Validity.unlimited()));
        assertTrue(lifetime.hasEnded());
    }

    private static Lock mutex(Object owner, Class<?> type) throws ReflectiveOperationException {
        var field = type.getDeclaredField("mutex");
        field.setAccessible(true);
        return (Lock) field.get(owner);
    }
}
