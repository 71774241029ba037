package lockstep;

/** The lock stayed taken until the timeout. The message names the holder, if the caller may read the lock. */
public final class LockBusyException extends LockstepException {
    private static final long serialVersionUID = 1;

    LockBusyException(String message) {
        super("BUSY", message, null);
    }
}
