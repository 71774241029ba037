package lockstep.shedlock;

import static org.assertj.core.api.Assertions.assertThat;

import java.io.IOException;
import java.nio.file.Path;
import java.util.function.UnaryOperator;
import javax.sql.DataSource;
import lockstep.support.Cluster;
import lockstep.support.Database;
import lockstep.support.Replicas;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;
import org.springframework.boot.SpringApplication;
import org.springframework.context.annotation.Bean;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DriverManagerDataSource;
import org.springframework.jdbc.support.JdbcTransactionManager;
import org.springframework.transaction.annotation.EnableTransactionManagement;

/** The README's transactional job, against a real PostgreSQL. */
class TransactionTest {
    /** Spring reads this configuration before ShedLock's, which puts the transaction outside if their orders are equal. */
    @EnableTransactionManagement
    public static class Application {
        public static void main(String[] args) throws Exception {
            new SpringApplication(Application.class, Class.forName("Scheduling"), Class.forName("Refill")).run();
        }

        @Bean
        DataSource dataSource() throws IOException {
            return new DriverManagerDataSource(Database.url());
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

    /** Like the managers of message brokers, its transaction manager runs no synchronizations. */
    public static class Unsynchronized extends Application {
        public static void main(String[] args) throws Exception {
            new SpringApplication(Unsynchronized.class, Class.forName("Scheduling"), Class.forName("Refill")).run();
        }

        @Bean
        @Override
        JdbcTransactionManager transactionManager(DataSource source) {
            var manager = new JdbcTransactionManager(source);
            manager.setTransactionSynchronization(JdbcTransactionManager.SYNCHRONIZATION_NEVER);
            return manager;
        }
    }

    private static final UnaryOperator<String> WITH_ORDER = source -> source.replace("= \"5m\"", "= \"5m\", order = 0");

    @TempDir
    Path directory;

    @Test
    void jobCommitsBeforeTheRelease() throws Exception {
        assertThat(commitsUnderLock(Application.class, UnaryOperator.identity())).isTrue();
    }

    @Test
    void lockOutsideTheTransactionAlsoCoversTheCommit() throws Exception {
        assertThat(commitsUnderLock(Application.class, WITH_ORDER)).isTrue();
    }

    @Test
    void unsynchronizedTransactionCommitsAfterTheRelease() throws Exception {
        assertThat(commitsUnderLock(Unsynchronized.class, UnaryOperator.identity())).isFalse();
    }

    @Test
    void orderCoversAnUnsynchronizedTransaction() throws Exception {
        assertThat(commitsUnderLock(Unsynchronized.class, WITH_ORDER)).isTrue();
    }

    private boolean commitsUnderLock(Class<?> application, UnaryOperator<String> edit) throws Exception {
        try (var database = new Database(directory);
            var cluster = new Cluster(directory);
            var replicas = new Replicas(cluster, directory, edit)) {
            replicas.launch(application);
            return database.commitsUnder("/ls/shop-jobs/refill", cluster, replicas);
        }
    }
}
