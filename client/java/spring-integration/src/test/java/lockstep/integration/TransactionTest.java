package lockstep.integration;

import static org.assertj.core.api.Assertions.assertThat;

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.function.UnaryOperator;
import javax.sql.DataSource;
import lockstep.support.Cluster;
import lockstep.support.Database;
import lockstep.support.Replicas;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.EnumSource;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DriverManagerDataSource;
import org.springframework.jdbc.support.JdbcTransactionManager;
import org.springframework.transaction.IllegalTransactionStateException;
import org.springframework.transaction.annotation.EnableTransactionManagement;
import org.springframework.transaction.support.TransactionTemplate;
import org.springframework.util.ReflectionUtils;

/** The transactional beans of this README and of the library's, against a real PostgreSQL. */
class TransactionTest {
    private static final String GUARD = "@Transactional(propagation = Propagation.NEVER)";

    enum Example {
        LIBRARY("Inventory", "/ls/shop/stock/1"),
        REGISTRY("Warehouse", "/ls/shop/locks/stock-1");

        final String bean;
        final String lock;

        Example(String bean, String lock) {
            this.bean = bean;
            this.lock = lock;
        }
    }

    /** Calls the bean that the file "bean" names inside a transaction. If it refuses, calls it without one. */
    @EnableTransactionManagement
    public static class Application {
        public static void main(String[] args) throws Exception {
            Class<?> type = Class.forName(Files.readString(Path.of("bean")));
            var method = type.getMethod("restock", long.class);
            var context = new AnnotationConfigApplicationContext(
                Application.class, Class.forName("Locking"), Class.forName("Products"), type);
            Runnable restock = () -> ReflectionUtils.invokeMethod(method, context.getBean(type), 1L);
            try {
                new TransactionTemplate(context.getBean(JdbcTransactionManager.class)).executeWithoutResult(status -> restock.run());
            } catch (IllegalTransactionStateException refused) {
                restock.run();
            }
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

    @TempDir
    Path directory;

    @ParameterizedTest
    @EnumSource
    void beanRefusesACallersTransactionAndCommitsBeforeTheRelease(Example example) throws Exception {
        assertThat(commitsUnderLock(example, UnaryOperator.identity())).isTrue();
    }

    @ParameterizedTest
    @EnumSource
    void beanThatJoinsATransactionReleasesBeforeTheCommit(Example example) throws Exception {
        assertThat(commitsUnderLock(example, source -> source.replace(GUARD, ""))).isFalse();
    }

    private boolean commitsUnderLock(Example example, UnaryOperator<String> edit) throws Exception {
        Files.writeString(directory.resolve("bean"), example.bean);
        try (var database = new Database(directory);
            var cluster = new Cluster(directory);
            var replicas = new Replicas(cluster, directory, edit)) {
            replicas.launch(Application.class);
            return database.commitsUnder(example.lock, cluster, replicas);
        }
    }
}
