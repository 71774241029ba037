package lockstep;

import java.util.List;

/** The lock stayed taken until the timeout. The message names the holder, if the caller may read the lock. */
public final class LockBusyException extends LockstepException {
    private static final long serialVersionUID = 1;

    private final transient List<Holder> holders;

    LockBusyException(String message, List<Holder> holders) {
        super(Reason.BUSY, message, null);
        this.holders = holders;
    }

    /**
     * Returns the lock's holders just after the timeout.
     *
     * @return up to 128, in grant order. Empty if they could not be read, and after deserialization
     */
    public List<Holder> holders() {
        return holders == null ? List.of() : holders;
    }
}
