package lockstep;

import java.util.List;
import java.util.Map;

/**
 * Changes to apply together, from {@link Watch#next}.
 *
 * @param isInitialState whether the changes list all current holds, and replace everything received before
 * @param changes the changes, oldest first
 */
public record Batch(boolean isInitialState, List<Change> changes) {
    /** Updates one lock's holders, which are keyed by hold id. */
    void applyTo(Map<String, Holder> holders, String name) {
        if (isInitialState) {
            holders.clear();
        }
        for (Change change : changes) {
            if (change.name().equals(name)) {
                change.held().ifPresentOrElse(
                    holder -> holders.put(change.holdId(), holder), () -> holders.remove(change.holdId()));
            }
        }
    }
}
