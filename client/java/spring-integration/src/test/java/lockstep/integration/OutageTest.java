package lockstep.integration;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import java.nio.file.Path;
import java.time.Duration;
import java.util.concurrent.locks.Lock;
import lockstep.Hold;
import lockstep.LockBusyException;
import lockstep.LockLostException;
import lockstep.support.Cluster;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.io.TempDir;

@Timeout(120)
class OutageTest {
    @Test
    void lostLockIsKeptUntilItsUnlock(@TempDir Path directory) throws Exception {
        try (var cluster = new Cluster(directory); var client = cluster.client(); var rival = cluster.client()) {
            var registry = new LockstepLockRegistry(client, "/ls/shop/locks");
            Lock lock = registry.obtain("import");
            lock.lock();
            Hold hold = registry.hold("import");
            cluster.kill();
            hold.lost().toCompletableFuture().get();
            cluster.start();
            // This outlasts the TTL.
            assertThatThrownBy(() -> rival.lock(hold.name()).acquire(Duration.ofSeconds(15))).isInstanceOf(LockBusyException.class);
            assertThatThrownBy(lock::unlock).isInstanceOf(LockLostException.class);
            assertThat(rival.lock(hold.name()).tryAcquire()).isPresent();
        }
    }
}
