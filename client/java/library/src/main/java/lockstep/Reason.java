package lockstep;

import java.util.Arrays;

/** The reasons of failures that the library creates or acts on. Each has the name that the API and the proxy use. */
enum Reason {
    BUSY,
    DENIED,
    INVALID,
    LOST,
    MOVING,
    NO_QUORUM,
    OUTCOME_UNKNOWN,
    OVERLOADED,
    PROTOCOL,
    QUOTA_EXCEEDED,
    SESSION_EXPIRED,
    SESSION_MOVED,
    SESSION_UNKNOWN,
    SHUTTING_DOWN,
    STALE_REQUEST,
    STALE_TOKEN,
    TLS,
    TLS_REQUIRED,
    UNAUTHENTICATED,
    UNAVAILABLE,
    UNSUPPORTED,
    WRONG_CLUSTER,

    /** Any other reason of the proxy's, which may be newer than this library. */
    OTHER;

    static Reason parse(String name) {
        return Arrays.stream(values()).filter(reason -> reason.name().equals(name)).findAny().orElse(OTHER);
    }

    boolean isOneOf(Reason... reasons) {
        return Arrays.asList(reasons).contains(this);
    }
}
