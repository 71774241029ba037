package lockstep;

import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.logging.Level;
import java.util.logging.LogRecord;
import java.util.logging.Logger;

/** Records the library's warnings until it is closed. */
final class LoggedWarnings implements AutoCloseable {
    private final Logger logger = Logger.getLogger("lockstep");
    private final List<LogRecord> records = new CopyOnWriteArrayList<>();

    LoggedWarnings() {
        Log.flush();
        logger.setFilter(record -> record.getLevel() == Level.WARNING && records.add(record));
    }

    List<LogRecord> containing(String text) {
        Log.flush();
        return records.stream().filter(record -> record.getMessage().contains(text)).toList();
    }

    @Override
    public void close() {
        logger.setFilter(null);
    }
}
