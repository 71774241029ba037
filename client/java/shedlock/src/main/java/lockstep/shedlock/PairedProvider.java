package lockstep.shedlock;

import java.time.Duration;
import java.util.Optional;
import net.javacrumbs.shedlock.core.ExtensibleLockProvider;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.core.LockProvider;
import net.javacrumbs.shedlock.core.SimpleLock;

/** Takes the locks of two providers, or neither. The fixed order keeps two replicas from getting one each. */
record PairedProvider(LockProvider first, LockProvider second) implements ExtensibleLockProvider {
    @Override
    public Optional<SimpleLock> lock(LockConfiguration configuration) {
        Optional<SimpleLock> firstLock = first.lock(configuration);
        if (firstLock.isEmpty()) {
            return Optional.empty();
        }
        Optional<SimpleLock> secondLock = Optional.empty();
        try {
            secondLock = second.lock(configuration);
        } finally {
            if (secondLock.isEmpty()) {
                firstLock.get().unlock();
            }
        }
        return secondLock.map(lock -> new Pair(firstLock.get(), lock));
    }

    private static final class Pair implements SimpleLock {
        private volatile SimpleLock first;
        private final SimpleLock second;

        Pair(SimpleLock first, SimpleLock second) {
            this.first = first;
            this.second = second;
        }

        @Override
        public void unlock() {
            try {
                second.unlock();
            } finally {
                first.unlock();
            }
        }

        @Override
        public Optional<SimpleLock> extend(Duration lockAtMostFor, Duration lockAtLeastFor) {
            Optional<SimpleLock> firstExtended = first.extend(lockAtMostFor, lockAtLeastFor);
            if (firstExtended.isEmpty()) {
                return Optional.empty();
            }
            Optional<SimpleLock> secondExtended = Optional.empty();
            try {
                secondExtended = second.extend(lockAtMostFor, lockAtLeastFor);
            } finally {
                if (secondExtended.isEmpty()) {
                    // The caller keeps this pair, and must still be able to unlock it.
                    first = firstExtended.get();
                }
            }
            return secondExtended.map(lock -> new Pair(firstExtended.get(), lock));
        }
    }
}
