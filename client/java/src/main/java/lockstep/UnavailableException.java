package lockstep;

/** The cluster did not answer in time. It is safe to try again: the client releases a lock that is granted late. */
public final class UnavailableException extends LockstepException {
    private static final long serialVersionUID = 1;

    UnavailableException(String message, Throwable cause) {
        super("UNAVAILABLE", message, cause);
    }
}
