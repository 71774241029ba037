package lockstep.integration;

import static org.assertj.core.api.Assertions.assertThat;

import java.io.IOException;
import java.nio.file.Path;
import java.util.function.UnaryOperator;
import javax.sql.DataSource;
import lockstep.support.Cluster;
import lockstep.support.Database;
import lockstep.support.Replicas;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.io.TempDir;
import org.springframework.boot.SpringApplication;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.DependsOn;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DriverManagerDataSource;
import org.springframework.jdbc.support.JdbcTransactionManager;
import org.springframework.transaction.annotation.EnableTransactionManagement;

/** The Spring election of the library's README, against a real PostgreSQL. */
@Timeout(180)
class ElectionTest {
    private static final String LOCK = "/ls/shop/restocker";

    /** Like a connection pool, it is unusable once Spring has closed it. */
    public static class ClosingDataSource extends DriverManagerDataSource implements AutoCloseable {
        @Override
        public void close() {
            setUrl("jdbc:closed");
        }
    }

    /** Spring destroys its data source before the client, as it may in any application. */
    @EnableTransactionManagement
    public static class Application {
        public static void main(String[] args) throws Exception {
            new SpringApplication(
                Class.forName("Clients"), Application.class, Class.forName("Products"), Class.forName("Restocker")).run();
        }

        @Bean
        @DependsOn("lockstepClient")
        DataSource dataSource() throws IOException {
            var source = new ClosingDataSource();
            source.setUrl(Database.url());
            return source;
        }

        @Bean
        JdbcTemplate jdbc(DataSource source) {
            return new JdbcTemplate(source);
        }

        @Bean
        JdbcTransactionManager transactionManager(DataSource source) {
            return new JdbcTransactionManager(source);
        }
    }

    @TempDir
    Path directory;

    @Test
    void leaderCampaignsAgainAfterADatabaseErrorAndSavesItsCheckpoint() throws Exception {
        try (var database = new Database(directory);
            var cluster = new Cluster(directory);
            var replicas = new Replicas(cluster, directory);
            var client = cluster.client()) {
            database.execute("DROP TRIGGER pause ON product");
            Process application = replicas.launch(Application.class);
            long first = replicas.await("leading with fence ", 1).number(3);
            database.execute("ALTER TABLE product RENAME TO missing");
            Database.await(() -> replicas.toString().contains("election ended"), replicas);
            assertThat(client.get(LOCK).holderCount()).isZero();
            database.execute("ALTER TABLE missing RENAME TO product");
            assertThat(replicas.await("leading with fence ", 2).number(3)).isGreaterThan(first);

            application.toHandle().destroy();
            application.waitFor();
            Database.await(() -> !replicas.lines("saved ").isEmpty(), replicas);
            assertThat(client.get(LOCK).holderCount()).isZero();
        }
    }

    @Test
    void checkpointFailsIfOnlyTheClientClosesTheElection() throws Exception {
        UnaryOperator<String> edit = source -> source.replace("    @PreDestroy\n", "");
        try (var database = new Database(directory);
            var cluster = new Cluster(directory);
            var replicas = new Replicas(cluster, directory, edit)) {
            database.execute("DROP TRIGGER pause ON product");
            Process application = replicas.launch(Application.class);
            replicas.await("leading with fence ", 1).replica().destroy();
            application.waitFor();
            // Its last lines may still be in the pipe.
            Thread.sleep(1_000);
            assertThat(replicas.toString()).contains("failed while stopping");
            assertThat(replicas.lines("saved ")).isEmpty();
        }
    }
}
