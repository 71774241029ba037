package lockstep;

import java.util.HashMap;
import java.util.Map;
import java.util.concurrent.locks.LockSupport;
import java.util.function.Predicate;

/**
 * Finds the holds whose threads {@linkplain Stopping#waitsForJvmEnd will do no more work}. It serves one pass over the
 * holds. Reading a stack pauses all threads, so it reads all stacks in one pause, and only if it needs one.
 */
final class JvmEndCheck implements Predicate<HoldState> {
    private final Map<Thread, Boolean> answers = new HashMap<>();
    /** Null until it is needed. It lacks virtual threads. */
    private Map<Thread, StackTraceElement[]> stacks;

    @Override
    public boolean test(HoldState hold) {
        return answers.computeIfAbsent(
            hold.acquirer, thread -> !sleepsOrParks(thread) && Stopping.waitsForJvmEnd(thread, stackOf(thread)));
    }

    /** Neither {@code System.exit} nor {@code Thread.join()} does that. A running thread may be starting the hooks. */
    private static boolean sleepsOrParks(Thread thread) {
        return thread.getState() == Thread.State.TIMED_WAITING || LockSupport.getBlocker(thread) != null;
    }

    private StackTraceElement[] stackOf(Thread thread) {
        if (stacks == null) {
            stacks = Thread.getAllStackTraces();
        }
        return stacks.containsKey(thread) ? stacks.get(thread) : thread.getStackTrace();
    }
}
