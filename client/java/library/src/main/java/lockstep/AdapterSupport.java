package lockstep;

import java.lang.System.Logger.Level;

/** Shares the library's background threads with its adapters. It is not for applications, and may change in any release. */
public final class AdapterSupport {
    private AdapterSupport() {}

    /**
     * Adds a line to the library's log, without waiting for the output.
     *
     * @param level the severity
     * @param message the text
     */
    public static void log(Level level, String message) {
        Log.add(level, message);
    }
}
