package lockstep.integration;

import java.lang.System.Logger.Level;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.locks.ReentrantLock;
import lockstep.AdapterSupport;
import lockstep.Hold;
import lockstep.LockstepException;

/** The state that a registry's locks share. A name has an entry only while a thread holds or awaits it. */
final class LockTable {
    private static final long WARNING_INTERVAL_NANOS = TimeUnit.SECONDS.toNanos(10);

    static final class Entry {
        /** Excludes this process's other threads, even after a loss. Only its owner waits at the cluster. */
        final ReentrantLock local = new ReentrantLock(true);
        /** Guarded by the local lock. */
        Hold hold;
        /** The acquires that have started, and have neither failed nor been unlocked. Guarded by the map. */
        private int uses;
    }

    private final ConcurrentHashMap<String, Entry> entries = new ConcurrentHashMap<>();
    private final AtomicLong nextWarningNanos = new AtomicLong(System.nanoTime());

    Entry enter(String name) {
        return entries.compute(name, (key, existing) -> {
            Entry entry = existing == null ? new Entry() : existing;
            entry.uses++;
            return entry;
        });
    }

    void leave(String name) {
        entries.compute(name, (key, entry) -> {
            entry.uses--;
            return entry.uses == 0 ? null : entry;
        });
    }

    Entry owned(String name) {
        Entry entry = entries.get(name);
        if (entry == null || !entry.local.isHeldByCurrentThread()) {
            throw new IllegalMonitorStateException("this thread has not locked " + name);
        }
        return entry;
    }

    boolean isEmpty() {
        return entries.isEmpty();
    }

    /** The leader initiator retries errors silently, which would hide the reason why no replica leads. */
    void onFailure(String name, LockstepException error) {
        long now = System.nanoTime();
        long due = nextWarningNanos.get();
        if (now - due >= 0 && nextWarningNanos.compareAndSet(due, now + WARNING_INTERVAL_NANOS)) {
            AdapterSupport.log(Level.WARNING, "cannot lock " + name + " (" + error.reason() + "): " + error.getMessage());
        }
    }
}
