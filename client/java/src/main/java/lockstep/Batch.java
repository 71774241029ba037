package lockstep;

import java.util.List;

/**
 * Changes to apply together, from {@link Watch#next}.
 *
 * @param isInitialState whether the changes list all current holds, and replace everything received before
 * @param changes the changes, oldest first
 */
public record Batch(boolean isInitialState, List<Change> changes) {}
