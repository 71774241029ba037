package lockstep;

import static org.junit.jupiter.api.Assertions.assertFalse;

import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.FutureTask;

/** Threads that repeat a step. Closing them interrupts the steps, and throws the failure of any. */
final class Callers implements AutoCloseable {
    interface Step {
        void run(int index) throws InterruptedException;
    }

    private final List<Thread> threads = new ArrayList<>();
    private final List<FutureTask<Void>> tasks = new ArrayList<>();

    Callers(int count, Step step) {
        for (int i = 0; i < count; i++) {
            int index = i;
            tasks.add(new FutureTask<>(() -> repeat(step, index), null));
            threads.add(new Thread(tasks.get(i)));
        }
        threads.forEach(Thread::start);
    }

    static void await(String what, Callable<Boolean> condition) throws Exception {
        Deadline limit = Deadline.after(Duration.ofSeconds(30));
        while (!condition.call()) {
            assertFalse(limit.hasPassed(), "timed out waiting for " + what);
            Thread.sleep(10);
        }
    }

    @Override
    public void close() throws ExecutionException {
        threads.forEach(Thread::interrupt);
        for (FutureTask<Void> task : tasks) {
            Background.await(task, Deadline.never());
            try {
                task.get();
            } catch (InterruptedException timeout) {
                Thread.currentThread().interrupt();
            }
        }
    }

    private static void repeat(Step step, int index) {
        try {
            while (true) {
                step.run(index);
            }
        } catch (InterruptedException closed) {
            // The test has ended.
        }
    }
}
