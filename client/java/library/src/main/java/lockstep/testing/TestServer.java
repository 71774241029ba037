package lockstep.testing;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import com.google.gson.JsonParser;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.stream.Stream;
import lockstep.AdapterSupport;
import lockstep.LockstepClient;

/** An empty, single-node {@code lockstep dev} cluster on free ports. Its data is in {@code java.io.tmpdir}. */
public final class TestServer implements AutoCloseable {
    private static final long TIMEOUT_SECONDS = 60;

    private final String binary;
    private final Path directory;
    private final Process process;
    private final Thread shutdownHook = new Thread(this::stop);
    private String endpoints;
    private String proxy;

    private TestServer(String binary) throws IOException {
        this.binary = binary;
        directory = Files.createTempDirectory("lockstep-test-");
        try {
            process = command("dev", "--replicas=1", "--cells=1", "--listen=127.0.0.1:0",
                "--data=" + directory.resolve("data")).redirectError(directory.resolve("log").toFile()).start();
        } catch (IOException error) {
            deleteData();
            throw new IOException(
                "cannot run " + AdapterSupport.quote(binary) + "; add it to PATH, or set LOCKSTEP_BINARY", error);
        }
        Runtime.getRuntime().addShutdownHook(shutdownHook);
    }

    /**
     * Starts the binary named by {@code LOCKSTEP_BINARY}, or else {@code lockstep} on {@code PATH}.
     *
     * @return a server that is ready to grant locks
     * @throws IOException if the binary is missing, or the server is not ready within 60 s
     * @throws InterruptedException if the thread is interrupted
     */
    public static TestServer start() throws IOException, InterruptedException {
        var server = new TestServer(System.getenv().getOrDefault("LOCKSTEP_BINARY", "lockstep"));
        try {
            server.readAddresses();
            server.holders("/ls/test/ready");
            return server;
        } catch (IOException | InterruptedException | RuntimeException error) {
            server.close();
            throw error;
        }
    }

    /**
     * Returns the address for clients, and for the {@code LOCKSTEP_PROXY} of subprocesses.
     *
     * @return the proxy's URL
     */
    public String proxy() {
        return proxy;
    }

    /**
     * Returns the address for the {@code lockstep} command.
     *
     * @return the node's {@code host:port}
     */
    public String endpoints() {
        return endpoints;
    }

    /**
     * Configures a client of this server. It ignores the environment, so it cannot reach a real cluster.
     *
     * @return the builder
     */
    public LockstepClient.Builder clientBuilder() {
        return LockstepClient.builder(Map.of()).proxies(proxy);
    }

    /**
     * Ends all holds of a lock by force. A holder notices at its next renewal, within a third of its client's TTL.
     *
     * @param name the lock
     * @throws IOException if the command fails
     * @throws InterruptedException if the thread is interrupted
     */
    public void revoke(String name) throws IOException, InterruptedException {
        revokeAll(name, "--force");
    }

    /**
     * Asks all holders of a lock to release it. They notice at their next renewal.
     *
     * @param name the lock
     * @throws IOException if the command fails
     * @throws InterruptedException if the thread is interrupted
     */
    public void requestRevoke(String name) throws IOException, InterruptedException {
        revokeAll(name);
    }

    /** Stops the server, and deletes its data. Close its clients first. */
    @Override
    public void close() {
        stop();
        Runtime.getRuntime().removeShutdownHook(shutdownHook);
    }

    private void readAddresses() throws IOException {
        var watchdog = new CompletableFuture<Void>().orTimeout(TIMEOUT_SECONDS, TimeUnit.SECONDS);
        watchdog.exceptionally(timeout -> {
            process.destroyForcibly();
            return null;
        });
        try {
            BufferedReader banner = process.inputReader(UTF_8);
            for (String line = banner.readLine(); line != null; line = banner.readLine()) {
                if (line.startsWith("endpoints: ")) {
                    endpoints = line.split(" ")[1];
                } else if (line.startsWith("proxy: ")) {
                    proxy = line.split(" ")[1];
                    return;
                }
            }
        } finally {
            watchdog.complete(null);
        }
        throw new IOException("lockstep dev did not start: " + Files.readString(directory.resolve("log")));
    }

    private void revokeAll(String name, String... options) throws IOException, InterruptedException {
        // A command's arguments would have a question mark instead, which names another lock.
        if (!UTF_8.newEncoder().canEncode(name)) {
            throw new IllegalArgumentException(
                "a lock name must not have an unpaired surrogate, got " + AdapterSupport.quote(name));
        }
        for (JsonElement element : holders(name)) {
            JsonObject holder = element.getAsJsonObject();
            var arguments = new ArrayList<>(List.of("revoke", name, holder.get("token").getAsString()));
            arguments.add("--session=" + holder.get("session").getAsString());
            arguments.addAll(List.of(options));
            run(arguments.toArray(String[]::new));
        }
    }

    private Iterable<JsonElement> holders(String name) throws IOException, InterruptedException {
        String lock = run("get", name, "--json", "--timeout=" + TIMEOUT_SECONDS + "s");
        return JsonParser.parseString(lock).getAsJsonObject().getAsJsonArray("holders");
    }

    private String run(String... arguments) throws IOException, InterruptedException {
        ProcessBuilder command = command(arguments);
        command.environment().put("LOCKSTEP_ENDPOINTS", endpoints);
        Process child = command.start();
        try (var output = child.getInputStream(); var errors = child.getErrorStream()) {
            String result = new String(output.readAllBytes(), UTF_8);
            String message = new String(errors.readAllBytes(), UTF_8);
            if (child.waitFor() != 0) {
                throw new IOException("lockstep " + arguments[0] + " failed: " + message);
            }
            return result;
        }
    }

    private ProcessBuilder command(String... arguments) {
        var command = new ProcessBuilder(Stream.concat(Stream.of(binary), Stream.of(arguments)).toList());
        command.environment().keySet().removeIf(name -> name.matches("LOCKSTEP_(TLS_.*|TOKEN_FILE|AUTH_TOKEN|CLUSTER_ID)"));
        return command;
    }

    private void stop() {
        process.destroyForcibly().onExit().join();
        deleteData();
    }

    private void deleteData() {
        if (Files.exists(directory)) {
            try (Stream<Path> files = Files.walk(directory)) {
                for (Path file : files.sorted(Comparator.reverseOrder()).toList()) {
                    Files.delete(file);
                }
            } catch (IOException error) {
                throw new UncheckedIOException(error);
            }
        }
    }
}
