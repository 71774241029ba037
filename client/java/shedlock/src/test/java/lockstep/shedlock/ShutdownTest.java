package lockstep.shedlock;

import static org.assertj.core.api.Assertions.assertThat;

import java.nio.file.Path;
import lockstep.support.Cluster;
import lockstep.support.Replicas;
import net.javacrumbs.shedlock.spring.annotation.SchedulerLock;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.io.TempDir;
import org.springframework.boot.SpringApplication;
import org.springframework.scheduling.annotation.Scheduled;

/** What SIGTERM does to a running job of an application with the README's beans. */
@Timeout(180)
class ShutdownTest {
    /** Its job runs until it is interrupted, and then needs a moment to stop. */
    public static class Application {
        public static void main(String[] args) throws Exception {
            new SpringApplication(Class.forName("Scheduling"), Application.class)
                .run("--spring.lifecycle.timeout-per-shutdown-phase=1s");
        }

        @Scheduled(fixedDelay = 60_000)
        @SchedulerLock(name = "long")
        public void run() throws InterruptedException {
            try {
                System.out.println("running");
                Thread.sleep(120_000);
            } catch (InterruptedException stop) {
                Thread.sleep(500);
            }
        }
    }

    @Test
    void interruptedJobReleasesItsLease(@TempDir Path directory) throws Exception {
        try (var cluster = new Cluster(directory); var replicas = new Replicas(cluster, directory); var client = cluster.client()) {
            Process application = replicas.launch(Application.class);
            replicas.await("running", 1).replica().destroy();
            application.waitFor();
            assertThat(client.get("/ls/shop-jobs/long").holderCount()).as("%s", replicas).isZero();
        }
    }
}
