package lockstep;

import static java.time.Duration.ofSeconds;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNotNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.util.List;
import java.util.Set;
import java.util.UUID;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.stream.IntStream;
import java.util.stream.Stream;
import lockstep.testing.TestServer;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** The rules for members, and behaviour that is specific to Java. The conformance suite covers faults. */
@Timeout(60)
class PartitionsTest {
    private static TestServer server;

    private final String name = "/ls/test/" + UUID.randomUUID();
    private final BlockingQueue<Partition> started = new LinkedBlockingQueue<>();
    private final List<String> losses = new CopyOnWriteArrayList<>();
    private final LockstepClient client = server.clientBuilder().listener(new Listener() {
        @Override
        public void onLoss(String lock, LockLostException error) {
            losses.add(lock);
        }
    }).build();

    @BeforeAll
    static void startServer() throws Exception {
        server = TestServer.start();
    }

    @AfterAll
    static void stopServer() {
        server.close();
    }

    @AfterEach
    void closeClient() {
        client.close();
    }

    @Test
    void invalidArgumentsAreRejected() {
        for (int count : List.of(-1, 0, 1_001)) {
            assertThrows(IllegalArgumentException.class, () -> client.partitions(name, count));
            assertThrows(IllegalArgumentException.class, () -> LockstepClient.partitionOf("key", count));
        }
        for (String pool : List.of("/ls/shop", "/ls/shop/a/", "/ls/a/" + "x".repeat(496))) {
            assertThrows(IllegalArgumentException.class, () -> client.partitions(pool, 1));
            assertThrows(IllegalArgumentException.class, () -> client.observePartitions(pool));
        }
        for (String id : List.of("a b", "é", "a\n", "x".repeat(256))) {
            assertThrows(IllegalArgumentException.class, () -> client.partitions(name, 1).withId(id));
        }
        assertThrows(IllegalArgumentException.class, () -> client.partitions(name, 1).withAddress("é".repeat(513)));
        assertThrows(IllegalArgumentException.class, () -> LockstepClient.partitionOf("\ud800", 1));
    }

    @Test
    void keysUseAnUnsignedCrc32() {
        assertEquals(0xCBF43926L % 1_000, LockstepClient.partitionOf("123456789", 1_000));
    }

    @Test
    void quotasGoToActiveWorkersInNumericOrder() {
        List<Member> members = Member.list(List.of(holder(10, "count=5 unknown"), holder(9, "count=5"),
            holder(8, "count=5 leaving"), holder(11, "count=6 leaving"), holder(12, "count=5")));
        assertEquals(List.of(0, 3, 2, 0, 0, 0),
            Stream.of(8, 9, 10, 11, 12, 13).map(session -> Member.quota(members, "0:" + session)).toList());
        for (String value : List.of("", " ", " count=5", "count=0", "count=05", "count=+5", "count=1001", "count=5\n")) {
            assertEquals(List.of(), Member.list(List.of(holder(1, value))), value);
        }
    }

    @Test
    void workersWithOneIdTakeOneShare() {
        assertEquals(List.of(4, 0, 3), quotas("count=7 id=a", "count=7 id=a", "count=7"));
        assertEquals(List.of(0, 0, 4, 3), quotas("count=7 id=a leaving", "count=7 id=a", "count=7 id=", "count=7 id="));
        assertEquals(List.of(4, 3), quotas("count=7 id=a stuck=1", "count=7 id= id=a"));
    }

    @Test
    void stuckWorkCostsOnlyItsPartitionAndIsAwaited() throws Exception {
        var unblocked = new CompletableFuture<Void>();
        PartitionWorker worker = client.partitions(name, 2).run(partition -> {
            try {
                idle(partition);
            } finally {
                if (partition.index() == 0) {
                    unblocked.join();
                }
            }
        });
        started.take();
        started.take();
        server.revoke(name + "/members");
        assertEquals(1, started.take().index());
        while (!client.get(name + "/members").holders().get(0).value().equals("count=2 stuck=0")) {
            Thread.sleep(50);
        }
        assertEquals(List.of(), List.copyOf(started));
        unblocked.completeOnTimeout(null, 1, TimeUnit.SECONDS);
        worker.close();
        assertTrue(unblocked.isDone());
    }

    @Test
    void repeatedFailuresAreSummarized() throws Exception {
        var failures = new Semaphore(0);
        try (var warnings = new LoggedWarnings()) {
            PartitionWorker worker = client.partitions(name, 1).run(partition -> {
                if (failures.availablePermits() == 5) {
                    idle(partition);
                }
                failures.release();
                throw new IllegalStateException("expected by the test");
            });
            started.take();
            worker.close();
            assertEquals(2, warnings.containing("restarting").size());
            assertEquals("expected by the test", warnings.containing("4 more failures").get(0).getThrown().getMessage());
        }
    }

    @Test
    void thousandPartitionsMoveWithoutOverlapOrLoss() throws Exception {
        Set<Integer> owned = ConcurrentHashMap.newKeySet();
        Set<Integer> overlaps = ConcurrentHashMap.newKeySet();
        var starts = new Semaphore(0);
        PartitionWorker.Work work = partition -> {
            if (!owned.add(partition.index())) {
                overlaps.add(partition.index());
            }
            try {
                starts.release();
                Thread.sleep(60_000);
            } finally {
                owned.remove(partition.index());
            }
        };
        PartitionWorker first = client.partitions(name, 1_000).run(work);
        starts.acquire(1_000);
        PartitionWorker second = client.partitions(name, 1_000).run(work);
        starts.acquire(500);
        first.close();
        starts.acquire(500);
        second.close();
        assertEquals(0, starts.availablePermits());
        assertEquals(Set.of(), overlaps);
        assertEquals(List.of(), losses);
        assertEquals(0, client.get(name + "/members").holderCount());
    }

    @Test
    void workRestartsUnderItsHoldAfterAnErrorAndItsOwnInterrupt() throws Exception {
        client.partitions(name, 1).run(partition -> {
            started.add(partition);
            Thread.currentThread().interrupt();
            throw new AssertionError("expected by the test");
        });
        assertEquals(started.take().fence(), started.take().fence());
    }

    @Test
    void closingTheClientLetsWorkFinishWithItsFence() throws Exception {
        var lastFence = new CompletableFuture<Long>();
        PartitionWorker worker = client.partitions(name, 1).run(partition -> {
            try {
                idle(partition);
            } finally {
                Thread.sleep(200);
                lastFence.complete(partition.fence());
            }
        });
        long fence = started.take().fence();
        client.close();
        assertEquals(fence, lastFence.getNow(0L));
        worker.await();
        assertThrows(IllegalStateException.class, () -> client.partitions(name, 1).run(this::idle));
    }

    @Test
    void workCanCloseItsOwnWorker() throws Exception {
        var worker = new CompletableFuture<PartitionWorker>();
        var closed = new Semaphore(0);
        worker.complete(client.partitions(name, 1).run(partition -> {
            worker.get().close();
            closed.release();
        }));
        assertTrue(closed.tryAcquire(10, TimeUnit.SECONDS));
        worker.get().await();
    }

    @Test
    void lostMembershipSparesTheClientsOtherLocks() throws Exception {
        client.partitions(name, 1).run(this::idle);
        Partition first = started.take();
        long fence = first.fence();
        try (Hold other = client.lock(name + "/other").acquire(ofSeconds(10))) {
            server.revoke(name + "/members");
            assertTrue(started.take().fence() > fence);
            assertFalse(first.hold().isHeld());
            assertTrue(other.isHeld());
        }
    }

    @Test
    void workerOutlastsAShortageOfThreads() throws Exception {
        var isShort = new AtomicBoolean();
        // The worker's threads inherit this value, so their creation fails like a start during a shortage.
        var shortage = new InheritableThreadLocal<Boolean>() {
            @Override
            protected Boolean childValue(Boolean isInWorker) {
                if (isInWorker && isShort.get()) {
                    throw new OutOfMemoryError("expected by the test");
                }
                return true;
            }
        };
        try (var rival = server.clientBuilder().build()) {
            PartitionWorker leaving = rival.partitions(name, 2).run(this::idle);
            started.take();
            started.take();
            isShort.set(true);
            shortage.set(false);
            client.partitions(name, 2).run(this::idle);
            shortage.remove();
            Thread.sleep(500);
            isShort.set(false);
            Partition first = started.poll(10, TimeUnit.SECONDS);
            assertNotNull(first, "the worker has not joined");

            isShort.set(true);
            leaving.close();
            Thread.sleep(1_000);
            isShort.set(false);
            assertNotNull(started.poll(10, TimeUnit.SECONDS), "the worker has not taken the other partition");
            assertTrue(first.hold().isHeld());
        }
    }

    private void idle(Partition partition) throws InterruptedException {
        started.add(partition);
        Thread.sleep(60_000);
    }

    private static List<Integer> quotas(String... values) {
        List<Member> members = Member.list(IntStream.range(0, values.length).mapToObj(i -> holder(i, values[i])).toList());
        return members.stream().map(member -> Member.quota(members, member.session())).toList();
    }

    private static Holder holder(int session, String value) {
        return new Holder("test", "0:" + session, 1, 1, 1, 0, value);
    }
}
