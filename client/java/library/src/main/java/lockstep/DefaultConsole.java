package lockstep;

import java.io.FileDescriptor;
import java.io.FileOutputStream;
import java.io.IOException;
import java.nio.charset.Charset;
import java.util.logging.ConsoleHandler;
import java.util.logging.Handler;
import java.util.logging.Level;
import java.util.logging.LogRecord;
import java.util.logging.Logger;

/**
 * Writes to stderr in place of the default handler of {@code java.util.logging}. That handler writes under its own lock
 * and that of {@link System#err}, and its shutdown hook needs both. One blocked line would keep the JVM from exiting.
 */
final class DefaultConsole {
    private static final FileOutputStream STDERR = new FileOutputStream(FileDescriptor.err);

    private DefaultConsole() {}

    /** Returns false if the application has configured other handlers or a filter. {@code cause} may be null. */
    static boolean tryWrite(String loggerName, System.Logger.Level level, String message, Throwable cause) {
        Logger logger = Logger.getLogger(loggerName);
        Handler[] handlers = logger.getParent().getHandlers();
        if (logger.getHandlers().length > 0 || logger.getFilter() != null) {
            return false;
        }
        // That shutdown hook removes every handler, while the application's hooks may still be closing a client.
        boolean wasRemoved = handlers.length == 0 && Stopping.isJvmShuttingDown();
        boolean isDefault = logger.getUseParentHandlers() && handlers.length == 1 && handlers[0].getClass() == ConsoleHandler.class;
        if (!wasRemoved && !isDefault) {
            return false;
        }
        Handler handler = wasRemoved ? new ConsoleHandler() : handlers[0];
        // Both kinds of level use the same numbers.
        var record = new LogRecord(Level.parse(Integer.toString(level.getSeverity())), message);
        record.setLoggerName(loggerName);
        record.setSourceClassName(null);
        record.setThrown(cause);
        if (handler.isLoggable(record)) {
            write(handler, record);
        }
        return true;
    }

    private static void write(Handler handler, LogRecord record) {
        Charset charset = handler.getEncoding() == null ? Charset.defaultCharset() : Charset.forName(handler.getEncoding());
        try {
            STDERR.write(handler.getFormatter().format(record).getBytes(charset));
        } catch (IOException closed) {
            // There is no other place to report this.
        }
    }
}
