package lockstep.shedlock;

import static org.assertj.core.api.Assertions.assertThat;

import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import lockstep.support.Cluster;
import lockstep.support.Replicas.Line;
import lockstep.support.Replicas;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;
import org.springframework.boot.SpringApplication;

class ReplicasTest {
    /** An application with only the README's provider. */
    public static class Startup {
        public static void main(String[] args) throws Exception {
            new SpringApplication(Class.forName("Scheduling")).run();
            System.out.println("ready");
            Thread.sleep(5_000);
        }
    }

    @Test
    void startupRevealsBadCredentialsButOutlastsAnOutage(@TempDir Path directory) throws Exception {
        try (var cluster = new Cluster(directory); var replicas = new Replicas(cluster, directory)) {
            replicas.checkStartup(Startup.class);
        }
    }

    @Test
    void jobRunsOncePerPeriodAndResumesWhenAKilledHoldersLeaseEnds(@TempDir Path directory) throws Exception {
        try (var cluster = new Cluster(directory); var replicas = new Replicas(cluster, directory)) {
            replicas.start(Replica.class, 3);
            // A replica's first tick loads classes, and may therefore be late.
            Thread.sleep(6_000);
            Files.createFile(directory.resolve("start"));
            replicas.await("run ", 3);
            Files.createFile(directory.resolve("hang"));
            Line hanging = replicas.await("hanging ", 1);
            hanging.replica().destroyForcibly();
            replicas.await("run ", replicas.lines("run ").size() + 3);

            List<Line> runs = replicas.lines("run ");
            for (int index = 1; index < runs.size(); index++) {
                Line previous = runs.get(index - 1);
                Line run = runs.get(index);
                // The killed holder's lease covers the next tick.
                int periods = previous.number(1) == hanging.number(1) ? 2 : 1;
                assertThat(run.number(1)).as("%s", replicas).isEqualTo(previous.number(1) + periods);
                assertThat(run.number(2)).isGreaterThan(previous.number(2));
            }
            replicas.await("reporting with fence ", 1);
        }
    }
}
