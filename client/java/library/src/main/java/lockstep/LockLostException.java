package lockstep;

/** The lock or lease has ended. Stop the work that depends on it. */
public final class LockLostException extends LockstepException {
    private static final long serialVersionUID = 1;

    LockLostException(String name, String why) {
        super(Reason.LOST, name + " is no longer held: " + why, null);
    }
}
