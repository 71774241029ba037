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
            hold.acquirer, thread -> waitsOnMonitor(thread) && Stopping.waitsForJvmEnd(thread, stackOf(thread)));
    }

    /** Both {@code System.exit} and {@code Thread.join} do so, without a timeout. */
    private static boolean waitsOnMonitor(Thread thread) {
        Thread.State state = thread.getState();
        return state == Thread.State.BLOCKED || state == Thread.State.WAITING && LockSupport.getBlocker(thread) == null;
    }

    private StackTraceElement[] stackOf(Thread thread) {
        if (stacks == null) {
            stacks = Thread.getAllStackTraces();
        }
        return stacks.containsKey(thread) ? stacks.get(thread) : thread.getStackTrace();
    }
}
