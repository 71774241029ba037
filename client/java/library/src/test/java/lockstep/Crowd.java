package lockstep;

import static java.time.Duration.ofSeconds;

import com.sun.management.ThreadMXBean;
import java.lang.management.ManagementFactory;
import java.util.concurrent.Semaphore;
import java.util.concurrent.atomic.AtomicLong;

/**
 * A {@link Scenario} in which a shutdown hook closes a client while thousands of threads work under its locks. It counts
 * instead of timing: a visit to a hold allocates memory, so the bytes show how many holds each thread's close visits.
 */
final class Crowd {
    static final int THREADS = 4_000;

    /** The threads that acquire or release at a time, which lets them share requests. */
    private static final int CONCURRENCY = 100;
    private static final ThreadMXBean MEMORY = (ThreadMXBean) ManagementFactory.getThreadMXBean();
    private static final AtomicLong STACK_READS = new AtomicLong();
    private static final AtomicLong BYTES = new AtomicLong();
    private static final Semaphore STARTED = new Semaphore(0);
    private static final Semaphore MAY_END = new Semaphore(0);
    private static final Semaphore ENDED = new Semaphore(0);

    private Crowd() {}

    /** Prints the number of stacks that were read singly, and the bytes that a hold's close allocates on average. */
    static void closeInAHook() throws InterruptedException {
        var client = LockstepClient.builder().ttl(ofSeconds(60)).build();
        for (int index = 0; index < THREADS; index++) {
            LockRequest lock = client.lock("/ls/crowd/" + index);
            var thread = new Thread(() -> work(lock)) {
                @Override
                public StackTraceElement[] getStackTrace() {
                    STACK_READS.incrementAndGet();
                    return super.getStackTrace();
                }
            };
            thread.setDaemon(true);
            thread.start();
            if (index >= CONCURRENCY) {
                STARTED.acquire();
            }
        }
        STARTED.acquire(CONCURRENCY);
        Runtime.getRuntime().addShutdownHook(new Thread(() -> {
            client.close();
            MAY_END.release(CONCURRENCY);
            for (int index = 0; index < THREADS; index++) {
                ENDED.acquireUninterruptibly();
                MAY_END.release();
            }
            System.out.println(STACK_READS.get() + " " + BYTES.get() / THREADS);
        }));
    }

    private static void work(LockRequest lock) {
        Hold hold = Background.uninterruptibly(lock::acquire);
        STARTED.release();
        MAY_END.acquireUninterruptibly();
        long before = MEMORY.getCurrentThreadAllocatedBytes();
        try {
            hold.close();
        } catch (LockLostException clientClosed) {
            BYTES.addAndGet(MEMORY.getCurrentThreadAllocatedBytes() - before);
        } finally {
            ENDED.release();
        }
    }
}
