package lockstep.support;

import java.lang.System.Logger.Level;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.locks.LockSupport;
import java.util.logging.Logger;
import lockstep.AdapterSupport;

/** Records the messages of the {@code lockstep} logger until it is closed. */
public final class Log implements AutoCloseable {
    private final Logger logger = Logger.getLogger("lockstep");
    private final List<String> messages = new CopyOnWriteArrayList<>();

    public Log() {
        logger.setFilter(record -> messages.add(record.getMessage()));
    }

    public List<String> containing(String text) {
        // The library writes its lines in order, on another thread.
        String marker = UUID.randomUUID().toString();
        AdapterSupport.log(Level.INFO, marker);
        while (!messages.contains(marker)) {
            LockSupport.parkNanos(1_000_000);
        }
        return messages.stream().filter(message -> message.contains(text)).toList();
    }

    @Override
    public void close() {
        logger.setFilter(null);
    }
}
