package lockstep;

import java.util.List;

/** The lock stayed taken until the timeout. The message names the holder, if the caller may read the lock. */
public final class LockBusyException extends LockstepException {
    private static final long serialVersionUID = 1;

    /** An array, because a list is not declared serializable. */
    private final Holder[] holders;

    LockBusyException(String message, Holder... holders) {
        super("BUSY", message, null);
        this.holders = holders;
    }

    /**
     * Returns the lock's holders just after the timeout.
     *
     * @return up to 128, in grant order. Empty if they could not be read
     */
    public List<Holder> holders() {
        return List.of(holders);
    }
}
