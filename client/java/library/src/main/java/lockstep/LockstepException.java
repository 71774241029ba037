package lockstep;

/** A failed operation. Subclasses cover the failures that applications usually handle. */
public class LockstepException extends RuntimeException {
    private static final long serialVersionUID = 1;

    /** The stable name of the failure. */
    private final String reason;
    /** The same, for the library's decisions. */
    private final Reason kind;

    LockstepException(Reason reason, String message, Throwable cause) {
        this(reason.name(), message, cause);
    }

    /** Keeps a reason of the proxy's, even one that this library does not know. */
    LockstepException(String reason, String message, Throwable cause) {
        super(message, cause);
        this.reason = reason;
        this.kind = Reason.parse(reason);
    }

    boolean hasReason(Reason... reasons) {
        return kind.isOneOf(reasons);
    }

    /**
     * Returns a stable name for the failure.
     *
     * @return {@code BUSY}, {@code LOST} or {@code UNAVAILABLE} for the subclasses, {@code TLS} for wrong TLS
     *     settings, {@code PROTOCOL} for a retried response that is not from a Lockstep proxy, or else the proxy's
     *     reason, such as {@code UNAUTHENTICATED}, {@code DENIED}, {@code LIMIT} or {@code INVALID}
     */
    public String reason() {
        return reason;
    }
}
