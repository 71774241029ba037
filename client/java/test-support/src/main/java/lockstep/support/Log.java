package lockstep.support;

import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.logging.Logger;

/** Records the messages of the {@code lockstep} logger until it is closed. */
public final class Log implements AutoCloseable {
    private final Logger logger = Logger.getLogger("lockstep");
    private final List<String> messages = new CopyOnWriteArrayList<>();

    public Log() {
        logger.setFilter(record -> messages.add(record.getMessage()));
    }

    public List<String> containing(String text) {
        return messages.stream().filter(message -> message.contains(text)).toList();
    }

    @Override
    public void close() {
        logger.setFilter(null);
    }
}
