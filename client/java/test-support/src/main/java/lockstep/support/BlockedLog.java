package lockstep.support;

import java.util.concurrent.CompletableFuture;
import java.util.logging.Logger;

/** Blocks every thread that writes to the {@code lockstep} logger until it is closed. */
public final class BlockedLog implements AutoCloseable {
    private final Logger logger = Logger.getLogger("lockstep");
    private final CompletableFuture<Boolean> closed = new CompletableFuture<>();

    public BlockedLog() {
        logger.setFilter(record -> closed.join());
    }

    @Override
    public void close() {
        logger.setFilter(null);
        closed.complete(false);
    }
}
