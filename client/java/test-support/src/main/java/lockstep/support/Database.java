package lockstep.support;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.IOException;
import java.lang.ProcessBuilder.Redirect;
import java.nio.file.Files;
import java.nio.file.Path;
import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.TimeUnit;
import java.util.regex.Pattern;

/** A PostgreSQL server with the documented fencing recipe, and one product whose stock is 0. */
public final class Database implements AutoCloseable {
    private static final Pattern RECIPE = Pattern.compile("(?s)<!-- test: fence.sql -->\n```sql\n(.*?)```");
    private static final Path URL_FILE = Path.of("database-url");
    private static final boolean IS_ROOT = System.getProperty("user.name").equals("root");
    /** A deferred trigger runs during the commit. This one waits for an advisory lock, which the test holds. */
    private static final String SCHEMA = """
        CREATE TABLE product (id bigint PRIMARY KEY, stock int NOT NULL);
        INSERT INTO product VALUES (1, 0);
        CREATE FUNCTION pause() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN PERFORM pg_advisory_xact_lock(1); RETURN NULL; END';
        CREATE CONSTRAINT TRIGGER pause AFTER UPDATE ON product INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION pause();
        SELECT pg_advisory_lock(1);
        """;

    private final Path data;
    private final Connection connection;

    /** Starts the server, for the replicas that run in a directory. */
    public Database(Path directory) throws IOException, SQLException {
        // PostgreSQL refuses to run as root, and another user may have no access to the target directory.
        data = Path.of(run("mktemp", "--directory").strip());
        int port;
        try (var listener = Cluster.listen()) {
            port = listener.getLocalPort();
        }
        run("initdb", "-D", data.toString(), "-A", "trust", "-U", "postgres", "-E", "UTF8", "-N");
        run("pg_ctl", "start", "-D", data.toString(), "-l", data + "/log", "-o", "-k '' -h " + Cluster.HOST + " -p " + port);
        try {
            String url = "jdbc:postgresql://" + Cluster.HOST + ":" + port + "/postgres?user=postgres";
            Files.writeString(directory.resolve(URL_FILE), url);
            connection = DriverManager.getConnection(url);
            String guide = Files.readString(Path.of("../../../docs/guide/fencing.md"));
            execute(RECIPE.matcher(guide).results().findFirst().orElseThrow().group(1) + SCHEMA);
        } catch (IOException | SQLException | RuntimeException error) {
            close();
            throw error;
        }
    }

    /** The JDBC URL, for use in a replica. */
    public static String url() throws IOException {
        return Files.readString(URL_FILE);
    }

    /** Waits until a replica commits an update of the product, and returns whether a lock is held during that commit. */
    public boolean commitsUnder(String lock, Cluster cluster, Replicas replicas) throws Exception {
        await(() -> number("SELECT count(*) FROM pg_locks WHERE NOT granted") == 1, replicas);
        try (var client = cluster.client()) {
            boolean isHeld = client.get(lock).holderCount() == 1;
            execute("SELECT pg_advisory_unlock(1)");
            await(() -> number("SELECT stock FROM product") == 1, replicas);
            return isHeld;
        }
    }

    @Override
    public void close() throws IOException {
        run("pg_ctl", "stop", "-D", data.toString(), "-m", "immediate");
        run("rm", "-r", data.toString());
    }

    public void execute(String sql) throws SQLException {
        try (var statement = connection.createStatement()) {
            statement.execute(sql);
        }
    }

    private long number(String query) throws SQLException {
        try (var statement = connection.createStatement(); var rows = statement.executeQuery(query)) {
            rows.next();
            return rows.getLong(1);
        }
    }

    /** Waits up to 3 minutes for a condition. A failure shows the output of the replicas. */
    public static void await(Callable<Boolean> condition, Replicas replicas) throws Exception {
        long start = System.nanoTime();
        while (!condition.call()) {
            if (System.nanoTime() - start > TimeUnit.SECONDS.toNanos(180)) {
                throw new AssertionError("the replicas have not reached the expected state:\n" + replicas);
            }
            Thread.sleep(50);
        }
    }

    private static String run(String... arguments) throws IOException {
        var command = new ArrayList<>(List.of(arguments));
        if (IS_ROOT) {
            command.addAll(0, List.of("setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"));
        }
        Process process = new ProcessBuilder(command).directory(Path.of("/").toFile()).redirectError(Redirect.INHERIT).start();
        String output = new String(process.getInputStream().readAllBytes(), UTF_8);
        if (process.onExit().join().exitValue() != 0) {
            throw new IOException(command + " failed: " + output);
        }
        return output;
    }
}
