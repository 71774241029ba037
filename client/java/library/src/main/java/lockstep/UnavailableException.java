package lockstep;

/**
 * The cluster did not answer in time, or a quota or a full cell left no room. It is safe to try again: the client
 * releases a lock that is granted late.
 */
public final class UnavailableException extends LockstepException {
    private static final long serialVersionUID = 1;

    UnavailableException(String message, Throwable cause) {
        super(Reason.UNAVAILABLE, message, cause);
    }

    static UnavailableException overQuota(LockstepException refusal) {
        return new UnavailableException(refusal.getMessage() + " (" + refusal.reason() + ")", refusal);
    }
}
