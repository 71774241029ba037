package lockstep.integration;

import static org.assertj.core.api.Assertions.assertThat;

import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import lockstep.support.Cluster;
import lockstep.support.Replicas;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.io.TempDir;
import org.springframework.boot.SpringApplication;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.DependsOn;
import org.springframework.scheduling.concurrent.ThreadPoolTaskExecutor;

/** What SIGTERM does to the locks of an application with the README's beans. */
@Timeout(180)
class ShutdownTest {
    private static final String ROLE = "/ls/shop/locks/poller";
    /** Half of the TTL, so a lock that is free by then was released. */
    private static final Duration HANDOVER = Duration.ofSeconds(5);

    /** Works under a lock until the file "finish" exists. Spring destroys its executor after the README's beans. */
    public static class Draining {
        public static void main(String[] args) throws Exception {
            run(Draining.class);
        }

        static void run(Class<?> configuration) throws Exception {
            var context = new SpringApplication(configuration, Class.forName("Locking")).run();
            var registry = context.getBean(LockstepLockRegistry.class);
            context.getBean(ThreadPoolTaskExecutor.class).submit(() -> registry.executeLocked("import", () -> {
                System.out.println("ready");
                while (!Files.exists(Path.of("finish"))) {
                    Thread.sleep(50);
                }
                System.out.println("finished " + registry.hold("import").isHeld());
                return null;
            }));
        }

        @Bean
        ThreadPoolTaskExecutor executor() {
            @SuppressWarnings("serial")
            var executor = new ThreadPoolTaskExecutor() {
                @Override
                public void destroy() {
                    System.out.println("draining");
                    super.destroy();
                }
            };
            executor.setWaitForTasksToCompleteOnShutdown(true);
            executor.setAwaitTerminationSeconds(60);
            return executor;
        }
    }

    /** Spring destroys this executor before the client. */
    public static class DrainingFirst {
        public static void main(String[] args) throws Exception {
            Draining.run(DrainingFirst.class);
        }

        @Bean
        @DependsOn("lockstepClient")
        ThreadPoolTaskExecutor executor() {
            return new Draining().executor();
        }
    }

    /** Queues tasks on the README's executor, which Spring creates before the client. They wait for the shutdown. */
    public static class Queueing {
        static final int TASKS = 8;

        public static void main(String[] args) throws Exception {
            var context = new SpringApplication(Class.forName("Tasks"), Class.forName("Locking")).run();
            var registry = context.getBean(LockstepLockRegistry.class);
            var executor = context.getBean(ThreadPoolTaskExecutor.class);
            for (int index = 0; index < TASKS; index++) {
                executor.submit(() -> {
                    while (!executor.getThreadPoolExecutor().isShutdown()) {
                        Thread.sleep(50);
                    }
                    registry.executeLocked("import", () -> System.out.println("finished " + registry.hold("import").fence()));
                    return null;
                });
            }
            System.out.println("ready");
        }
    }

    /** Has nothing else to shut down, so it exits as soon as it can. */
    public static class Leading {
        public static void main(String[] args) throws Exception {
            new SpringApplication(Class.forName("Locking"), Class.forName("Leadership")).run();
        }
    }

    @TempDir
    Path directory;

    @Test
    void taskIsToldToStopButKeepsItsLockWhileItsExecutorWaitsForIt() throws Exception {
        assertThat(drain(Draining.class)).isEqualTo("finished false");
    }

    @Test
    void taskKeepsItsFenceIfItsExecutorDependsOnTheClient() throws Exception {
        assertThat(drain(DrainingFirst.class)).isEqualTo("finished true");
    }

    @Test
    void queuedTasksStillGetTheirLocks() throws Exception {
        try (var cluster = new Cluster(directory); var replicas = new Replicas(cluster, directory)) {
            replicas.start(Queueing.class, 1);
            replicas.await("ready", 1).replica().destroy();
            replicas.await("finished ", Queueing.TASKS);
        }
    }

    @Test
    void leaderHandsOverBeforeItExits() throws Exception {
        try (var cluster = new Cluster(directory); var replicas = new Replicas(cluster, directory); var client = cluster.client()) {
            for (int term = 1; term <= 3; term++) {
                Process leader = replicas.launch(Leading.class);
                replicas.await("leading with fence ", term).replica().destroy();
                leader.waitFor();
                client.lock(ROLE).acquire(HANDOVER).close();
            }
        }
    }

    @Test
    void standbyLeavesTheQueueBeforeItExits() throws Exception {
        try (var cluster = new Cluster(directory); var replicas = new Replicas(cluster, directory); var client = cluster.client()) {
            for (int round = 0; round < 3; round++) {
                var hold = client.lock(ROLE).acquire();
                Process standby = replicas.launch(Leading.class);
                while (client.get(ROLE).waiterCount() == 0) {
                    Thread.sleep(10);
                }
                standby.toHandle().destroy();
                standby.waitFor();
                hold.close();
                client.lock(ROLE).acquire(HANDOVER).close();
            }
        }
    }

    /** Checks that the task's lock is handed over when it ends, and no sooner. Returns its last line. */
    private String drain(Class<?> application) throws Exception {
        try (var cluster = new Cluster(directory); var replicas = new Replicas(cluster, directory); var client = cluster.client()) {
            replicas.start(application, 1);
            replicas.await("ready", 1).replica().destroy();
            replicas.await("draining", 1);
            var lock = client.lock("/ls/shop/locks/import");
            assertThat(lock.tryAcquire()).isEmpty();
            Files.createFile(directory.resolve("finish"));
            String last = replicas.await("finished ", 1).text();
            lock.acquire(HANDOVER).close();
            return last;
        }
    }
}
