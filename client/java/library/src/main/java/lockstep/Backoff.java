package lockstep;

/** Delays that double from 50 ms to 5 s, and start over after an attempt that lasted 5 s. */
final class Backoff {
    private static final long DELAY_MS_MIN = 50;
    private static final long DELAY_MS_MAX = 5_000;

    private long delayMs;
    private Deadline attemptStart = Deadline.now();

    void sleep() throws InterruptedException {
        boolean startsOver = delayMs == 0 || attemptStart.elapsed().toMillis() >= DELAY_MS_MAX;
        delayMs = startsOver ? DELAY_MS_MIN : Math.min(2 * delayMs, DELAY_MS_MAX);
        Thread.sleep(delayMs);
        attemptStart = Deadline.now();
    }
}
