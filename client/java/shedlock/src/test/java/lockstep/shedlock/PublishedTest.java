package lockstep.shedlock;

import static java.time.Duration.ZERO;
import static java.time.Duration.ofMillis;
import static java.time.Duration.ofSeconds;
import static org.assertj.core.api.Assertions.assertThat;

import java.nio.file.Path;
import lockstep.LockstepClient;
import lockstep.support.Cluster;
import net.javacrumbs.shedlock.core.ExtensibleLockProvider;
import net.javacrumbs.shedlock.core.SimpleLock;
import net.javacrumbs.shedlock.test.support.AbstractExtensibleLockProviderIntegrationTest;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.io.TempDir;

/** ShedLock's own tests of a provider. The README explains the three overrides. */
@Timeout(180)
class PublishedTest extends AbstractExtensibleLockProviderIntegrationTest {
    private static Cluster cluster;
    private static LockstepClient client;

    @BeforeAll
    static void start(@TempDir Path directory) throws Exception {
        cluster = new Cluster(directory);
        client = cluster.client();
        client.lock("/ls/shop/ready").acquire().close();
    }

    @AfterAll
    static void stop() {
        client.close();
        cluster.close();
    }

    @Override
    protected ExtensibleLockProvider getLockProvider() {
        return new LockstepLockProvider(client, "/ls/shop-jobs");
    }

    @Override
    protected void assertUnlocked(String name) {
        assertThat(holderCount(name)).isZero();
    }

    @Override
    protected void assertLocked(String name) {
        assertThat(holderCount(name)).isOne();
    }

    @Test
    @Override
    public void shouldTimeout() throws InterruptedException {
        doTestTimeout(ofSeconds(1));
    }

    @Test
    @Override
    public void shouldLockAtLeastFor() throws InterruptedException {
        doTestShouldLockAtLeastFor(1_000);
    }

    @Test
    @Override
    public void shouldNotBeAbleToExtendExpiredLock() {
        SimpleLock expired = getLockProvider().lock(lockConfig(LOCK_NAME1, ofMillis(2), ZERO)).orElseThrow();
        sleepFor(ofSeconds(2));
        assertThat(expired.extend(ofSeconds(10), ZERO)).isEmpty();
        assertUnlocked(LOCK_NAME1);
    }

    private static long holderCount(String name) {
        try {
            return client.get("/ls/shop-jobs/" + name).holderCount();
        } catch (InterruptedException error) {
            throw new AssertionError(error);
        }
    }
}
