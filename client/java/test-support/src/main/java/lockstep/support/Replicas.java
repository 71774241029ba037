package lockstep.support;

import java.io.File;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.TimeUnit;
import java.util.function.UnaryOperator;
import java.util.regex.Pattern;
import java.util.stream.Collectors;
import javax.tools.ToolProvider;

/**
 * Processes that share a working directory. Their class path has the classes of the module's README, and the Spring
 * beans of the library's README.
 */
public final class Replicas implements AutoCloseable {
    private static final String CLASS_PATH = System.getProperty("java.class.path");
    private static final Pattern SNIPPET = Pattern.compile("(?s)```java\n(.*?class (\\w+).*?)```");
    private static final long TIMEOUT_NANOS = TimeUnit.SECONDS.toNanos(180);

    /** A line of a replica's output. */
    public record Line(ProcessHandle replica, String text) {
        /** Parses the word at an index, from 0. */
        public long number(int index) {
            return Long.parseLong(text.split(" ")[index]);
        }
    }

    private final Cluster cluster;
    private final Path directory;
    private final List<Process> processes = new CopyOnWriteArrayList<>();
    private final List<Line> output = new CopyOnWriteArrayList<>();

    public Replicas(Cluster cluster, Path directory) throws IOException {
        this(cluster, directory, UnaryOperator.identity());
    }

    /** Edits the source of each class first, so that a test can show what a mistake would do. */
    public Replicas(Cluster cluster, Path directory, UnaryOperator<String> edit) throws IOException {
        this.cluster = cluster;
        this.directory = directory;
        Runtime.getRuntime().addShutdownHook(new Thread(this::close));
        var arguments = new ArrayList<>(List.of("-Xlint:all,-path,-classfile", "-Werror", "-cp", CLASS_PATH));
        var snippets = new ArrayList<>(SNIPPET.matcher(Files.readString(Path.of("README.md"))).results().toList());
        SNIPPET.matcher(Files.readString(Path.of("../README.md"))).results()
            .filter(snippet -> snippet.group(1).contains("import org.springframework."))
            .forEach(snippets::add);
        for (var snippet : snippets) {
            Path source = directory.resolve(snippet.group(2) + ".java");
            arguments.add(Files.writeString(source, edit.apply(snippet.group(1))).toString());
        }
        if (ToolProvider.getSystemJavaCompiler().run(null, null, null, arguments.toArray(String[]::new)) != 0) {
            throw new AssertionError("the README does not compile");
        }
    }

    /** Starts the replicas, and waits until each has printed {@code ready}. */
    public void start(Class<?> main, int count) throws IOException, InterruptedException {
        int total = lines("ready").size() + count;
        for (int index = 0; index < count; index++) {
            launch(main);
        }
        await("ready", total);
    }

    /** Starts one replica, without waiting. */
    public Process launch(Class<?> main) throws IOException {
        String java = Path.of(System.getProperty("java.home"), "bin", "java").toString();
        String classPath = directory + File.pathSeparator + CLASS_PATH;
        var builder = new ProcessBuilder(java, "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", classPath, main.getName());
        builder.directory(directory.toFile()).redirectErrorStream(true);
        builder.environment().keySet().removeIf(name -> name.startsWith("LOCKSTEP_"));
        builder.environment().putAll(cluster.environment());
        Process process = builder.start();
        processes.add(process);
        new Thread(() -> process.inputReader().lines().forEach(text -> output.add(new Line(process.toHandle(), text)))).start();
        return process;
    }

    /** Checks that an application starts during an outage, but not with credentials that the cluster refuses. */
    public void checkStartup(Class<?> main) throws IOException, InterruptedException {
        Files.writeString(directory.resolve("locked-out.toml"), "[principals.'cert:other']");
        cluster.administer("policy apply locked-out.toml");
        Process refused = launch(main);
        if (!refused.waitFor(60, TimeUnit.SECONDS) || refused.exitValue() == 0) {
            throw new AssertionError("the application has started with refused credentials:\n" + this);
        }
        cluster.kill();
        start(main, 1);
        if (!toString().contains("not in the policy") || !toString().contains("Lockstep is unavailable")) {
            throw new AssertionError("the causes were not logged:\n" + this);
        }
    }

    /** The lines so far that start with a prefix. */
    public List<Line> lines(String prefix) {
        return output.stream().filter(line -> line.text().startsWith(prefix)).toList();
    }

    /** Waits until that many lines start with a prefix, and returns the last of them. */
    public Line await(String prefix, int count) throws InterruptedException {
        long start = System.nanoTime();
        while (lines(prefix).size() < count) {
            if (System.nanoTime() - start > TIMEOUT_NANOS || processes.stream().noneMatch(Process::isAlive)) {
                throw new AssertionError("expected " + count + " lines with \"" + prefix + "\", got:\n" + this);
            }
            Thread.sleep(50);
        }
        return lines(prefix).get(count - 1);
    }

    @Override
    public String toString() {
        return output.stream().map(line -> line.replica().pid() + ": " + line.text()).collect(Collectors.joining("\n"));
    }

    @Override
    public void close() {
        for (Process process : processes) {
            // Unlike the process's own method, this leaves the output open for its reader.
            process.toHandle().destroyForcibly();
            process.onExit().join();
        }
    }
}
