package lockstep.shedlock;

import static java.time.Duration.ZERO;
import static java.time.Duration.ofHours;
import static java.time.Duration.ofMillis;
import static java.time.Duration.ofSeconds;
import static java.util.concurrent.TimeUnit.SECONDS;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import java.nio.file.Path;
import java.time.Duration;
import java.util.concurrent.Executors;
import java.util.concurrent.ScheduledExecutorService;
import lockstep.Hold;
import lockstep.LockstepClient;
import lockstep.support.Cluster;
import lockstep.support.Log;
import net.javacrumbs.shedlock.core.ClockProvider;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.core.SimpleLock;
import net.javacrumbs.shedlock.support.KeepAliveLockProvider;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.io.TempDir;

/** Jobs during an outage, and after a restore. */
@Timeout(120)
class OutageTest {
    private static final String PREFIX = "/ls/shop-jobs";

    private final ScheduledExecutorService executor = Executors.newScheduledThreadPool(3);
    private Cluster cluster;

    @BeforeEach
    void start(@TempDir Path directory) throws Exception {
        cluster = new Cluster(directory);
    }

    @AfterEach
    void stop() {
        executor.shutdownNow();
        cluster.close();
    }

    @Test
    void keptAliveJobOutlastsAnOutageLongerThanTheCallTimeout() throws Exception {
        try (var client = cluster.client()) {
            var provider = new KeepAliveLockProvider(new LockstepLockProvider(client, PREFIX), executor);
            SimpleLock lock = provider.lock(job("long", ofSeconds(40))).orElseThrow();
            Hold hold = LockstepLockProvider.hold("long");
            // The first extension is due after 20 s, and its first call times out after 30 s.
            cluster.kill();
            Thread.sleep(32_000);
            cluster.start();
            Thread.sleep(10_000);
            assertThat(hold.isHeld()).isTrue();
            lock.unlock();
        }
    }

    @Test
    void extensionRetriesUntilTheDeadlineAnUnlockOrAnInterrupt() throws Exception {
        try (var client = LockstepClient.builder(cluster.environment()).callTimeout(ofMillis(1_500)).build()) {
            client.lock(PREFIX + "/ready").acquire().close();
            var provider = new LockstepLockProvider(client, PREFIX);
            SimpleLock unlocked = provider.lock(job("unlocked", ofHours(1))).orElseThrow();
            // This postpones the release, so the lease outlasts the unlock.
            SimpleLock postponed = unlocked.extend(ofHours(1), ofSeconds(600)).orElseThrow();
            SimpleLock interrupted = provider.lock(job("interrupted", ofHours(1))).orElseThrow();
            SimpleLock expiring = provider.lock(job("expiring", ofSeconds(5))).orElseThrow();
            cluster.kill();
            var untilUnlock = executor.submit(() -> postponed.extend(ofHours(1), ZERO));
            var untilInterrupt = executor.submit(() -> interrupted.extend(ofHours(1), ZERO));

            assertThat(expiring.extend(ofHours(1), ZERO)).isEmpty();
            assertThat(LockstepLockProvider.hold("expiring").isHeld()).isFalse();
            assertThat(untilUnlock).isNotDone();
            postponed.unlock();
            assertThat(untilUnlock.get(10, SECONDS)).isEmpty();
            assertThat(untilInterrupt).isNotDone();
            executor.shutdownNow();
            assertThatThrownBy(() -> untilInterrupt.get(10, SECONDS)).hasRootCauseInstanceOf(InterruptedException.class);
        }
    }

    @Test
    void jobThatIsSkippedAfterARestoreIsLogged() throws Exception {
        cluster.restore();
        try (var log = new Log()) {
            try (var client = cluster.client()) {
                var provider = new LockstepLockProvider(client, PREFIX);
                assertThat(provider.lock(job("report", ofHours(1)))).isEmpty();
                assertThat(provider.lock(job("other", ofHours(1)))).isEmpty();
            }
            assertThat(log.containing("grace period")).singleElement().asString().containsPattern("report .*86\\d{3} s left");
        }
    }

    private static LockConfiguration job(String name, Duration atMost) {
        return new LockConfiguration(ClockProvider.now(), name, atMost, ZERO);
    }
}
