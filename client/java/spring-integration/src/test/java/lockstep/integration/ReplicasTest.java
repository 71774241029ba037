package lockstep.integration;

import static org.assertj.core.api.Assertions.assertThat;

import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Comparator;
import java.util.List;
import lockstep.support.Cluster;
import lockstep.support.Replicas.Line;
import lockstep.support.Replicas;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;

class ReplicasTest {
    private static final String LEADING = "leading with fence ";
    private static final String REVOKED = "no longer leading";

    @TempDir
    Path directory;

    @Test
    void counterIsExactDespiteAKilledHolder() throws Exception {
        try (var cluster = new Cluster(directory); var replicas = new Replicas(cluster, directory)) {
            Path counter = Files.writeString(directory.resolve("counter"), "0");
            replicas.start(Replica.class, 3);
            assertThat(replicas.lines("writing with fence ")).hasSize(3);
            Files.createFile(directory.resolve("hang"));
            Files.createFile(directory.resolve("start"));
            ProcessHandle killed = replicas.await("hanging", 1).replica();
            killed.destroyForcibly();
            replicas.await("done", 2 * Replica.THREADS);

            List<Line> increments = replicas.lines("counted ");
            long ofKilled = increments.stream().filter(line -> line.replica().equals(killed)).count();
            long ofSurvivors = 2 * Replica.THREADS * Replica.INCREMENTS_PER_THREAD;
            assertThat(Long.parseLong(Files.readString(counter))).isEqualTo(ofKilled + ofSurvivors);
            List<Long> fences = increments.stream()
                .sorted(Comparator.comparingLong(line -> line.number(1)))
                .map(line -> line.number(2))
                .toList();
            assertThat(fences).isSorted().doesNotHaveDuplicates();
        }
    }

    @Test
    void oneReplicaLeadsThroughAKillAShutdownAndRevokes() throws Exception {
        try (var cluster = new Cluster(directory); var replicas = new Replicas(cluster, directory)) {
            replicas.start(Replica.class, 3);
            awaitOnlyLeader(replicas, 1).replica().destroyForcibly();
            awaitOnlyLeader(replicas, 2).replica().destroy();

            // One replica is left, so it must notice each revoke and campaign again.
            Line third = awaitOnlyLeader(replicas, 3);
            cluster.administer("revoke --force /ls/shop/locks/poller " + third.number(3));
            Line fourth = awaitOnlyLeader(replicas, 4);
            cluster.administer("revoke /ls/shop/locks/poller " + fourth.number(3));
            awaitOnlyLeader(replicas, 5);

            assertThat(replicas.lines(REVOKED)).filteredOn(line -> line.replica().equals(third.replica())).hasSize(2);
            assertThat(replicas.lines(LEADING)).map(line -> line.number(3)).isSorted().doesNotHaveDuplicates();
        }
    }

    /** Waits for a term's leader, and checks that no other follows within four heartbeats. */
    private static Line awaitOnlyLeader(Replicas replicas, int term) throws InterruptedException {
        Line leader = replicas.await(LEADING, term);
        Thread.sleep(2_000);
        assertThat(replicas.lines(LEADING)).as("%s", replicas).hasSize(term);
        return leader;
    }
}
