package lockstep.shedlock;

import static java.time.Duration.ZERO;
import static java.time.Duration.ofHours;
import static java.time.Duration.ofMillis;
import static java.time.Duration.ofSeconds;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import java.net.URL;
import java.net.URLClassLoader;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executors;
import java.util.concurrent.TimeUnit;
import lockstep.Hold;
import lockstep.Listener;
import lockstep.LockLostException;
import lockstep.LockstepClient;
import lockstep.UnavailableException;
import lockstep.support.BlockedLog;
import lockstep.support.Cluster;
import lockstep.support.Log;
import net.javacrumbs.shedlock.core.ClockProvider;
import net.javacrumbs.shedlock.core.DefaultLockingTaskExecutor;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.core.LockExtender;
import net.javacrumbs.shedlock.core.LockProvider;
import net.javacrumbs.shedlock.core.SimpleLock;
import net.javacrumbs.shedlock.provider.inmemory.InMemoryLockProvider;
import net.javacrumbs.shedlock.support.KeepAliveLockProvider;
import net.javacrumbs.shedlock.support.LockException;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.io.TempDir;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.support.AbstractPlatformTransactionManager;
import org.springframework.transaction.support.DefaultTransactionStatus;
import org.springframework.transaction.support.TransactionTemplate;

@Timeout(120)
class ProviderTest {
    private static final Duration MINUTE = ofSeconds(60);
    private static Cluster cluster;
    private static LockstepClient client;
    private final LockstepLockProvider provider = new LockstepLockProvider(client, "/ls/shop/jobs");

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

    @Test
    void overrunIsReportedAndNeverGetsItsSuccessorsFence() throws Exception {
        try (var log = new Log()) {
            SimpleLock late = provider.lock(job("late", ofSeconds(2), ZERO)).orElseThrow();
            LockstepLockProvider.hold("late").lost().toCompletableFuture().get();
            awaitFree("late");
            SimpleLock successor = CompletableFuture.supplyAsync(() -> lock(provider, "late")).get();
            assertThatThrownBy(LockstepLockProvider.hold("late")::fence).isInstanceOf(LockLostException.class);
            late.unlock();
            assertThat(log.containing("\"late\" lost its lock")).hasSize(1);
            assertThat(isFree(provider, "late")).isFalse();
            successor.unlock();
        }
    }

    @Test
    void revokeFailsTheExtensionAndIsReported() {
        try (var log = new Log()) {
            assertThatThrownBy(() -> new DefaultLockingTaskExecutor(provider).executeWithLock(() -> {
                cluster.administer("revoke --force /ls/shop/jobs/revoked " + LockstepLockProvider.hold("revoked").token());
                LockExtender.extendActiveLock(MINUTE, ZERO);
                return null;
            }, job("revoked", MINUTE, ZERO))).isInstanceOf(LockExtender.LockCanNotBeExtendedException.class);
            assertThat(log.containing("\"revoked\" lost its lock")).hasSize(1);
        }
    }

    @Test
    void jobNamesAreQuotedInMessages() {
        String name = "a\n\u001b[0m";
        String quoted = "\"a\\n\\u001b[0m\"";
        assertThatThrownBy(() -> LockstepLockProvider.hold(name)).hasMessageContaining(quoted);
        assertThatThrownBy(() -> provider.lock(job(name, Duration.ofDays(2), ZERO))).hasMessageContaining(quoted);
        SimpleLock lock = lock(provider, name);
        lock.unlock();
        assertThatThrownBy(lock::unlock).hasMessageContaining(quoted);
    }

    @Test
    void blockedLogDelaysNoUnlock() throws Exception {
        SimpleLock lock = lock(provider, "unlogged");
        cluster.administer("revoke --force /ls/shop/jobs/unlogged " + LockstepLockProvider.hold("unlogged").token());
        var log = new BlockedLog();
        try (log) {
            CompletableFuture.runAsync(lock::unlock).get(10, TimeUnit.SECONDS);
        }
    }

    @Test
    void anotherThreadCanExtendAndUnlock() throws Exception {
        SimpleLock lock = lock(provider, "a/b c");
        Hold hold = LockstepLockProvider.hold("a/b c");
        assertThat(hold.name()).isEqualTo("/ls/shop/jobs/a%2Fb%20c");
        long fence = hold.fence();
        SimpleLock extended = CompletableFuture.supplyAsync(() -> lock.extend(ofSeconds(300), ZERO)).get().orElseThrow();
        assertThat(LockstepLockProvider.hold("a/b c").fence()).isEqualTo(fence);
        assertThat(hold.remaining()).isGreaterThan(MINUTE);
        CompletableFuture.runAsync(extended::unlock).get();
        assertThatThrownBy(() -> LockstepLockProvider.hold("a/b c")).hasMessageContaining("has not locked");
    }

    @Test
    void extensionShortensNeitherDuration() throws Exception {
        SimpleLock lock = lock(provider, "extended");
        long start = System.nanoTime();
        lock = lock.extend(MINUTE, ofSeconds(3)).orElseThrow();
        lock = lock.extend(ofSeconds(1), ZERO).orElseThrow();
        lock.unlock();
        awaitFree("extended");
        assertThat(Duration.ofNanos(System.nanoTime() - start)).isBetween(ofSeconds(3), ofSeconds(30));
    }

    @Test
    void postponedReleaseRunsOnTheLibrarysThreadsWithoutTheJobsContext() throws Exception {
        var context = new InheritableThreadLocal<String>();
        var release = new CompletableFuture<String>();
        var listener = new Listener() {
            @Override
            public void onRelease(String name, Duration held) {
                release.complete(Thread.currentThread().getName() + " " + context.get());
            }
        };
        context.set("request");
        try (var other = LockstepClient.builder(cluster.environment()).listener(listener).build()) {
            SimpleLock lock = lock(new LockstepLockProvider(other, "/ls/shop/jobs"), "postponed");
            lock.extend(MINUTE, ofSeconds(1)).orElseThrow().unlock();
            assertThat(release.get()).isEqualTo("lockstep null");
        } finally {
            context.remove();
        }
    }

    @Test
    void lockAtLeastForOutlastsTheClient() {
        try (var other = cluster.client()) {
            new LockstepLockProvider(other, "/ls/shop/jobs").lock(job("short", MINUTE, MINUTE)).orElseThrow().unlock();
        }
        assertThat(isFree(provider, "short")).isFalse();
    }

    @Test
    void closedClientExtendsAndReleasesTheLockOfARunningJob() throws Exception {
        var other = cluster.client();
        var closed = new LockstepLockProvider(other, "/ls/shop/jobs");
        SimpleLock lock = lock(closed, "closed");
        CompletableFuture.runAsync(other::close).get(10, TimeUnit.SECONDS);
        assertThatThrownBy(() -> lock(closed, "new")).isInstanceOf(IllegalStateException.class);
        SimpleLock extended = lock.extend(ofSeconds(300), ZERO).orElseThrow();
        assertThat(LockstepLockProvider.hold("closed").remaining()).isGreaterThan(MINUTE);
        assertThat(isFree(provider, "closed")).isFalse();
        extended.unlock();
        assertThat(isFree(provider, "closed")).isTrue();
    }

    @Test
    void unlockWaitsForTheCommitOrRollback() {
        var transactions = new TransactionTemplate(new EmptyTransactions());
        for (boolean rollsBack : List.of(false, true)) {
            transactions.executeWithoutResult(transaction -> {
                lock(provider, "transactional").unlock();
                assertThat(isFree(provider, "transactional")).isFalse();
                if (rollsBack) {
                    transaction.setRollbackOnly();
                }
            });
            assertThat(isFree(provider, "transactional")).isTrue();
        }
    }

    @Test
    void providerWorksWithoutSpring() throws Exception {
        URL[] adapter = {LockstepLockProvider.class.getProtectionDomain().getCodeSource().getLocation()};
        var withoutSpring = new ClassLoader(getClass().getClassLoader()) {
            @Override
            protected Class<?> loadClass(String name, boolean resolve) throws ClassNotFoundException {
                if (name.startsWith("org.springframework.") || name.startsWith("lockstep.shedlock.")) {
                    throw new ClassNotFoundException(name);
                }
                return super.loadClass(name, resolve);
            }
        };
        try (var loader = new URLClassLoader(adapter, withoutSpring)) {
            var plain = (LockProvider) loader.loadClass(LockstepLockProvider.class.getName())
                .getConstructor(LockstepClient.class, String.class).newInstance(client, "/ls/shop/jobs");
            lock(plain, "plain").unlock();
            assertThat(isFree(provider, "plain")).isTrue();
        }
    }

    @Test
    void durationAboveALimitFails() {
        assertThatThrownBy(() -> provider.lock(job("long", ofHours(2), ZERO)))
            .isInstanceOf(LockException.class).hasMessageContainingAll("\"long\"", "lockAtMostFor PT2H", "max_lease");
        assertThatThrownBy(() -> provider.lock(job("long", ofHours(25), ZERO)))
            .isInstanceOf(LockException.class).hasMessageContaining("24 h");
        SimpleLock lock = lock(provider, "long");
        assertThatThrownBy(() -> lock.extend(ofHours(2), ZERO))
            .isInstanceOf(LockException.class).hasMessageContaining("max_lease");
        assertThat(isFree(provider, "long")).isFalse();
        lock.unlock();
        assertThat(isFree(provider, "long")).isTrue();
    }

    @Test
    void invalidNamesFail() {
        for (String prefix : List.of("jobs", "/ls", "/ls/shop/")) {
            assertThatThrownBy(() -> new LockstepLockProvider(client, prefix)).isInstanceOf(IllegalArgumentException.class);
        }
        assertThatThrownBy(() -> lock(provider, "x".repeat(500))).isInstanceOf(LockException.class).hasMessageContaining("512");
    }

    @Test
    void outageIsNotMistakenForABusyLock() {
        try (var offline = LockstepClient.builder(Map.of()).proxies("127.0.0.1:1").callTimeout(ofMillis(200)).build()) {
            assertThatThrownBy(() -> lock(new LockstepLockProvider(offline, "/ls/shop"), "any"))
                .isInstanceOf(LockException.class).hasCauseInstanceOf(UnavailableException.class);
        }
    }

    @Test
    void interruptedThreadUnlocksButDoesNotLock() {
        SimpleLock lock = lock(provider, "interrupted");
        Thread.currentThread().interrupt();
        lock.unlock();
        assertThatThrownBy(() -> lock(provider, "interrupted")).hasCauseInstanceOf(InterruptedException.class);
        assertThat(Thread.interrupted()).isTrue();
        assertThat(isFree(provider, "interrupted")).isTrue();
    }

    @Test
    void switchingReplicaExcludesOldAndNewOnes() throws Exception {
        var previous = new InMemoryLockProvider();
        LockProvider both = provider.alongside(previous);
        for (LockProvider single : List.of(previous, provider)) {
            SimpleLock lock = lock(single, "switch");
            assertThat(isFree(both, "switch")).isFalse();
            lock.unlock();
        }
        SimpleLock pair = both.lock(job("switch", ofSeconds(2), ZERO)).orElseThrow();
        pair = pair.extend(MINUTE, ZERO).orElseThrow();
        Thread.sleep(2_500);
        assertThat(isFree(previous, "switch")).isFalse();
        assertThat(isFree(provider, "switch")).isFalse();
        pair.unlock();
        assertThat(isFree(both, "switch")).isTrue();
    }

    @Test
    void keepAliveMustRenewBothLocksWhileSwitching() throws Exception {
        var previous = new InMemoryLockProvider();
        var executor = Executors.newSingleThreadScheduledExecutor();
        try {
            assertThatThrownBy(() -> provider.alongside(new KeepAliveLockProvider(previous, executor)))
                .isInstanceOf(IllegalArgumentException.class);

            var both = new KeepAliveLockProvider(provider.alongside(previous), executor);
            SimpleLock pair = both.lock(job("kept", ofSeconds(30), ZERO)).orElseThrow(); // The shortest that it accepts.
            Thread.sleep(32_000);
            assertThat(isFree(previous, "kept")).isFalse();
            assertThat(isFree(provider, "kept")).isFalse();
            pair.unlock();
            assertThat(isFree(both, "kept")).isTrue();
        } finally {
            executor.shutdownNow();
        }
    }

    @Test
    void failureWhileSwitchingLeavesNoLock() {
        LockProvider both = provider.alongside(new InMemoryLockProvider());
        assertThatThrownBy(() -> both.lock(job("refused", ofHours(2), ZERO))).isInstanceOf(LockException.class);
        SimpleLock pair = lock(both, "refused");
        assertThatThrownBy(() -> pair.extend(ofHours(2), ZERO)).isInstanceOf(LockException.class);
        pair.unlock();
        assertThat(isFree(both, "refused")).isTrue();
    }

    @Test
    void replicaThatCannotUseLockstepDoesNotBlockOldOnes() {
        var previous = new InMemoryLockProvider();
        LockProvider both = provider.alongside(previous);
        assertThatThrownBy(() -> both.lock(job("canary", ofHours(2), MINUTE))).isInstanceOf(LockException.class);
        assertThat(isFree(previous, "canary")).isTrue();
    }

    @Test
    void extensionThatThePreviousProviderLacksLeavesNoLock() {
        LockProvider previous = configuration -> Optional.of(() -> { });
        SimpleLock pair = lock(provider.alongside(previous), "basic");
        assertThatThrownBy(() -> pair.extend(MINUTE, ZERO)).isInstanceOf(UnsupportedOperationException.class);
        pair.unlock();
        assertThat(isFree(provider, "basic")).isTrue();
    }

    @SuppressWarnings("serial")
    private static final class EmptyTransactions extends AbstractPlatformTransactionManager {
        @Override
        protected Object doGetTransaction() {
            return this;
        }

        @Override
        protected void doBegin(Object transaction, TransactionDefinition definition) {}

        @Override
        protected void doCommit(DefaultTransactionStatus status) {}

        @Override
        protected void doRollback(DefaultTransactionStatus status) {}
    }

    private static LockConfiguration job(String name, Duration atMost, Duration atLeast) {
        return new LockConfiguration(ClockProvider.now(), name, atMost, atLeast);
    }

    private static SimpleLock lock(LockProvider provider, String name) {
        return provider.lock(job(name, MINUTE, ZERO)).orElseThrow();
    }

    private static boolean isFree(LockProvider provider, String name) {
        Optional<SimpleLock> lock = provider.lock(job(name, MINUTE, ZERO));
        lock.ifPresent(SimpleLock::unlock);
        return lock.isPresent();
    }

    private static void awaitFree(String name) throws InterruptedException {
        client.lock("/ls/shop/jobs/" + name).acquire().close();
    }
}
