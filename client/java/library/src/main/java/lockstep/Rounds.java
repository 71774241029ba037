package lockstep;

import java.util.HashMap;
import java.util.Map;

/** Lets lock names take turns in a queue that is sorted by round. Its owner guards it. */
final class Rounds {
    /** The round of each name's last waiter. A name is served once per round. */
    private final Map<String, Long> lastRounds = new HashMap<>();
    private long current;

    /** Returns the round of a new waiter, which is at least 1. */
    long join(String name) {
        long round = lastRounds.getOrDefault(name, current) + 1;
        lastRounds.put(name, round);
        return round;
    }

    void leave(String name, long round) {
        lastRounds.remove(name, round);
    }

    void onServed(long round) {
        current = Math.max(current, round);
    }
}
